package fsm

import "github.com/keycustodian/keycustodian/internal/text/marker"

// RequestFlagsSince is the first command version in which a [CeremonyRequest] can have the fields
// AcceptOutage and AllowCollection.
//
// Older builds cannot decode these fields, so each also has a marker: a phrase at the start of the
// request's Reason that has the same effect at every command version. Call
// [CeremonyRequest.AcceptsOutage] and [CeremonyRequest.AllowsCollection], which check both the field
// and the marker, instead of reading the fields.
const RequestFlagsSince = 12

// AcceptsOutage reports whether r allows keys to become temporarily unavailable during a rekey.
// A rekey erases each device in order to load the new DKEK, which causes an outage if that device is
// the last one that serves a key. The marker is "[outage accepted]".
func (r *CeremonyRequest) AcceptsOutage() bool { return r.AcceptOutage || marker.HasOutage(r.Reason) }

// AllowsCollection reports whether the operators who requested or approved an escrow may collect its
// files, that is, download them through a node's API. Otherwise the files stay on the nodes' hosts.
//
// The marker is "[plan ID step N]". It shows that the escrow is one step of a plan, a signed list of
// steps. This implies collection, because the program with which an operator runs a plan downloads the
// files itself.
func (r *CeremonyRequest) AllowsCollection() bool {
	return r.AllowCollection || (r.Kind == CeremonyEscrow && marker.HasStep(r.Reason))
}

const msgInvalidOutage = "malformed ceremony request: only a provision or the start of a rekey can accept an outage"

// validateAcceptOutage rejects AcceptOutage in a reshare that does not deal a new DKEK.
// [CeremonyRequest.validateFields] has already rejected it in all kinds but provision and reshare.
// Of those two, only a reshare has a dealing plan, r.Plan.
func (r *CeremonyRequest) validateAcceptOutage() *Error {
	if r.AcceptOutage && r.Plan != nil && !r.Plan.IsRekey() {
		return refuse(BadRequest, msgInvalidOutage)
	}
	return nil
}
