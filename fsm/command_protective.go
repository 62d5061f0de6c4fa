package fsm

import (
	"reflect"
	"slices"
)

// IsProtective reports whether a stamped command only takes rights away, cancels a deletion or records a loss, and is not
// a client's. Whoever has filled a required audit sink must not be able to prevent these.
func IsProtective(v *View, c Command) bool {
	if _, client := v.Client(c.Actor.Who); client || c.Body == nil {
		return false
	}
	class := kindSpecs[c.Body.Kind()].auditClass
	return class == exemptProtective || class == exemptIfProtective && c.Body.(maybeProtective).isProtective(newTxn(v, v.Index()+1, c))
}

// maybeProtective is the body of a kind of which only some commands are protective.
type maybeProtective interface{ isProtective(*txn) bool }

func (b *KeyState) isProtective(*txn) bool       { return b.Disable }
func (b *KeyMarkedState) isProtective(*txn) bool { return b.Change.Disable }
func (b *KeyReasoned) isProtective(*txn) bool    { return b.State != nil && b.State.Disable }
func (b *DeviceRetire) isProtective(*txn) bool   { return b.Lost }
func (*KeyUndelete) isProtective(t *txn) bool    { return t.requireOperator() == nil }
func (*CeremonyDeny) isProtective(t *txn) bool   { return t.requireOperator() == nil }
func (b *MemberRemove) isProtective(t *txn) bool { return t.requireOperator() == nil && !b.AcceptLoss }
func (b *ClientSet) isProtective(t *txn) bool    { return !b.widensAccessAt(&t.View, t.now) }
func (b *CeremonyOpen) isProtective(t *txn) bool { return t.onlyRemovesOperators(b.Open) }

func (b *CeremonyApprove) isProtective(t *txn) bool {
	c, ok := t.Ceremony(b.Ceremony)
	return ok && t.onlyRemovesOperators(c.Open)
}

func (b *ClientLimit) isProtective(t *txn) bool {
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return false
	}
	next := *client
	return next.setLimits(t.clusterVersion(), b.Limit) == nil && limitsAtLeastAsStrict(next.Limits, client.Limits)
}

func (v *View) onlyRemovesOperators(open []byte) bool {
	o, err := parseCeremonyRequest(open)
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
