package fsm

import (
	"reflect"
	"slices"
)

// IsProtective reports whether a command is a defensive measure: one that revokes or restricts
// access, disables a key, cancels a deletion or a ceremony, or records a lost device. A command
// that a client requests is never protective. c.Time must be set.
//
// A node normally refuses changes while it cannot write to a required audit sink, an external
// destination for its audit records. It can exempt protective commands, so that an attacker cannot
// block the operators' response by filling up the sink.
//
// IsProtective only classifies the command. It does not check that the command would be accepted.
func IsProtective(v *View, c Command) bool {
	if _, isClient := v.Client(c.Actor.Who); isClient || c.Body == nil {
		return false
	}
	switch kindSpecs[c.Body.Kind()].auditClass {
	case exemptProtective:
		return true
	case exemptIfProtective:
		t := newTxn(v, v.Index()+1, c) // used only to read the state, and never committed
		return c.Body.(maybeProtective).isProtective(t)
	}
	return false
}

// maybeProtective is implemented by the command bodies that are protective in some cases only. These
// are the kinds that [kindSpecs] classifies as [exemptIfProtective].
type maybeProtective interface{ isProtective(*txn) bool }

// Disabling a key is protective. KeyMarkedState and KeyReasoned are variants that contain a KeyState.

func (b *KeyState) isProtective(*txn) bool       { return b.Disable }
func (b *KeyMarkedState) isProtective(*txn) bool { return b.Change.Disable }
func (b *KeyReasoned) isProtective(*txn) bool    { return b.State != nil && b.State.Disable }

// Recording a device as lost is protective, but recording it as erased is not.

func (b *DeviceRetire) isProtective(*txn) bool { return b.Lost }

// The following commands are protective if an operator requests them. The exception is the removal
// of a member with AcceptLoss, which proceeds even if too few readable shares remain.

func (*KeyUndelete) isProtective(t *txn) bool    { return t.requireOperator() == nil }
func (*CeremonyDeny) isProtective(t *txn) bool   { return t.requireOperator() == nil }
func (b *MemberRemove) isProtective(t *txn) bool { return t.requireOperator() == nil && !b.AcceptLoss }

// isProtective reports whether the update is known to give the client no more access. That includes an
// invalid update, which the state machine will refuse.
func (b *ClientSet) isProtective(t *txn) bool { return !b.widensAccessAt(&t.View, t.now) }

// isProtective reports whether the ceremony to be opened only removes operators. b.Open is its encoded request.
func (b *CeremonyOpen) isProtective(t *txn) bool { return t.onlyRemovesOperators(b.Open) }

// isProtective reports whether the ceremony to be approved only removes operators.
func (b *CeremonyApprove) isProtective(t *txn) bool {
	c, ok := t.Ceremony(b.Ceremony)
	return ok && t.onlyRemovesOperators(c.Open)
}

// isProtective reports whether the change is valid and loosens none of the client's usage limits.
func (b *ClientLimit) isProtective(t *txn) bool {
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return false
	}
	updated := *client
	if err := updated.setLimits(t.clusterVersion(), b.Limit); err != nil {
		return false
	}
	return limitsAtLeastAsStrict(updated.Limits, client.Limits)
}

// onlyRemovesOperators reports whether an encoded ceremony request proposes to remove at least one
// operator, without adding or renaming an operator, lowering the number of required approvals, or
// changing the cluster's [Policy].
func (v *View) onlyRemovesOperators(encodedReq []byte) bool {
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil || req.Proposal == nil { // Proposal holds the new operators and policy, if any
		return false
	}
	cluster, ok := v.Cluster()
	if !ok {
		return false
	}
	current, proposal := cluster.Operators, req.Proposal
	addsOrRenames := slices.ContainsFunc(proposal.Operators, func(proposed Operator) bool {
		existing, ok := current.Find(proposed.Fingerprint())
		return !ok || existing.Name != proposed.Name
	})
	onlyRemoves := !addsOrRenames && len(proposal.Operators) < len(current.Operators)
	return onlyRemoves && proposal.Approvals >= current.Approvals && reflect.DeepEqual(proposal.Policy, cluster.Policy)
}
