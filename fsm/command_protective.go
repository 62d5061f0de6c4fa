package fsm

import (
	"reflect"
	"slices"
)

// Protects reports whether a stamped command only takes rights away, cancels a deletion or records a loss, and is not
// a client's. Whoever has filled a required audit sink must not be able to prevent these.
func Protects(v *View, c Command) bool {
	if _, client := v.Client(c.Actor.Who); client || c.Body == nil {
		return false
	}
	class := kinds[c.Body.Kind()].class
	return class == protective || class == mayProtect && c.Body.(protector).protects(newTxn(v, v.Index()+1, c))
}

// protector is the body of a kind of which only some commands are protective.
type protector interface{ protects(*txn) bool }

func (b *KeyState) protects(*txn) bool       { return b.Disable }
func (b *KeyMarkedState) protects(*txn) bool { return b.Change.Disable }
func (b *KeyReasoned) protects(*txn) bool    { return b.State != nil && b.State.Disable }
func (b *DeviceRetire) protects(*txn) bool   { return b.Lost }
func (*KeyUndelete) protects(t *txn) bool    { return t.byOperator() == nil }
func (*CeremonyDeny) protects(t *txn) bool   { return t.byOperator() == nil }
func (b *MemberRemove) protects(t *txn) bool { return t.byOperator() == nil && !b.AcceptLoss }
func (b *ClientSet) protects(t *txn) bool    { return !b.givesAt(&t.View, t.now) }
func (b *CeremonyOpen) protects(t *txn) bool { return t.onlyRemovesOperators(b.Open) }

func (b *CeremonyApprove) protects(t *txn) bool {
	c, ok := t.Ceremony(b.Ceremony)
	return ok && t.onlyRemovesOperators(c.Open)
}

func (b *ClientLimit) protects(t *txn) bool {
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return false
	}
	next := *client
	return next.setLimits(t.version(), b.Limit) == nil && limitsWithin(next.Limits, client.Limits)
}

func (v *View) onlyRemovesOperators(open []byte) bool {
	o, err := parseOpen(open)
	cluster, ok := v.Cluster()
	if err != nil || !ok || o.Proposal == nil {
		return false
	}
	set, next := cluster.Operators, o.Proposal
	added := slices.ContainsFunc(next.Operators, func(x Operator) bool {
		former, ok := set.Find(x.Fingerprint())
		return !ok || former.Name != x.Name
	})
	return !added && len(next.Operators) < len(set.Operators) && next.Approvals >= set.Approvals &&
		reflect.DeepEqual(next.Policy, cluster.Policy)
}
