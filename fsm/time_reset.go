package fsm

import "slices"

// TimeResetSince is the first command version that has [TimeReset], [Destroy.Deadline] and [Version.DeleteWait].
const TimeResetSince = 15

// TimeReset is the command that sets the log time to its own timestamp, after most clocks were ahead. It also
// corrects the expiry times and schedules that were computed from the wrong time. Pending deletions keep their
// deadlines, because nodes measure those periods in running time.
//
// A member can request it only if that sets the log time back. An operator always can, because nodes may have come to
// trust a wrong time that never reached the log.
type TimeReset struct {
	// Previous is the wrong time as of now, if that is later than the log time, which stands still in an idle log.
	Previous int64 `cbor:"1,keyasint,omitempty"`
}

// Kind implements [Body].
func (*TimeReset) Kind() Kind { return KindTimeReset }

func (b *TimeReset) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	previous := max(t.nextMeta.Time, b.Previous)
	if t.requireMember() == nil && t.command.Time >= t.nextMeta.Time {
		return Value{}, refuse(WrongState, "the log time is not ahead of the clocks")
	}
	t.now = t.command.Time
	t.updateCluster(func(c *Cluster) { c.TimeReset, c.Replaced = t.now, min(c.Replaced, t.now) })
	t.audit("time reset", t.cluster().Name, "" /* detail */, newAttrs("log_time", formatUnixMilli(previous)))

	for _, client := range slices.Collect(t.Clients()) {
		if client.EndSet > t.now && client.Ends > client.EndSet {
			corrected := *client
			corrected.setExpiry(t.now, max(client.Ends-(previous-t.now), 1 /* 0 means never */), 0 /* validFor */)
			t.putRow(&corrected)
		}
	}
	const cause = "it was created while the clocks were ahead"
	for _, token := range slices.Collect(t.Tokens()) {
		if token.Expires-t.now > MaxJoinTokenTTL.Milliseconds() {
			t.removeRow(token)
			t.audit("token remove", token.Name, cause, token.auditAttrs())
		}
	}
	for _, ceremony := range t.listOpenCeremonies() {
		if ceremony.Expires-t.now > MaxCeremonyTTL.Milliseconds() {
			t.closeCeremony(ceremony, OutcomeVoid, cause)
		}
	}
	t.rescheduleAfterRecovery()
	return Value{}, nil
}
