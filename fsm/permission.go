package fsm

import "github.com/keycustodian/keycustodian/internal/text/marker"

// AcceptsOutage reports whether the approvers let a rekey erase the last device that serves a key.
func (o *Open) AcceptsOutage() bool { return marker.HasOutage(o.Reason) }

// AllowsCollection reports whether the operators who open or approve an escrow may fetch its files over the port.
func (o *Open) AllowsCollection() bool {
	return o.Kind == CeremonyEscrow && marker.HasStep(o.Reason)
}
