package fsm

import "github.com/keycustodian/keycustodian/internal/text/marker"

// RequestFlagsSince is the first command version in which a [CeremonyRequest] can have the fields
// AcceptOutage and AllowCollection.
//
// At every command version, a marker (a fixed phrase at the start of the request's Reason) has the
// same effect as the field. Call [CeremonyRequest.AcceptsOutage] and
// [CeremonyRequest.AllowsCollection], which check both, instead of reading the fields.
const RequestFlagsSince = 12

// AcceptsOutage reports whether r allows keys to become temporarily unavailable during a rekey.
// A rekey erases each device in order to load the new DKEK, which causes an outage if that device is
// the last one that serves a key.
func (r *CeremonyRequest) AcceptsOutage() bool { return r.AcceptOutage || marker.HasOutage(r.Reason) }

// AllowsCollection reports whether the operators who requested or approved an escrow may download its
// files through a node's API, instead of collecting them from the nodes' hosts. That is also allowed
// if the Reason marks the escrow as a step of an operators' plan.
func (r *CeremonyRequest) AllowsCollection() bool {
	return r.AllowCollection || (r.Kind == CeremonyEscrow && marker.HasStep(r.Reason))
}

const msgInvalidOutage = "only a provision and the deal of a new DKEK accept an outage"

// validateAcceptOutage rejects AcceptOutage in a reshare that does not deal a new DKEK.
// [CeremonyRequest.validateFields] has already rejected it in all kinds but provision and reshare.
func (r *CeremonyRequest) validateAcceptOutage() *Error {
	if r.AcceptOutage && r.Plan != nil && !r.Plan.IsRekey() {
		return refuse(BadRequest, msgInvalidOutage)
	}
	return nil
}
