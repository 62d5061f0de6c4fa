package fsm

import "github.com/keycustodian/keycustodian/internal/text/marker"

// RequestFlagsSince is the first command version in which an Open has AcceptOutage and AllowCollection. At every
// version a marker in the reason gives the same permission, so decide by the methods and not by the fields.
const RequestFlagsSince = 12

// AcceptsOutage reports whether the approvers let a rekey erase the last device that serves a key.
func (o *CeremonyRequest) AcceptsOutage() bool { return o.AcceptOutage || marker.HasOutage(o.Reason) }

// AllowsCollection reports whether the operators who open or approve an escrow may fetch its files over the port.
func (o *CeremonyRequest) AllowsCollection() bool {
	return o.AllowCollection || o.Kind == CeremonyEscrow && marker.HasStep(o.Reason)
}

const msgInvalidOutage = "only a provision and the deal of a new DKEK accept an outage"

func (o *CeremonyRequest) validateAcceptOutage() *Error {
	if o.AcceptOutage && o.Plan != nil && !o.Plan.IsRekey() {
		return refuse(BadRequest, msgInvalidOutage)
	}
	return nil
}
