package local

import (
	"context"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

type lateRecordKey struct{}

// WithLateRecord is for callers whose answer can say that a record is pending. Under the context, a
// revocation succeeds even while a required sink fails, and then sets *late.
func WithLateRecord(ctx context.Context, late *bool) context.Context {
	return context.WithValue(ctx, lateRecordKey{}, late)
}

// isRevocation reports whether a command only takes rights away, and is not a client's. Whoever has
// filled a sink must not be able to prevent these.
func isRevocation(view *fsm.View, command fsm.Command) bool {
	if _, client := view.Client(command.Actor.Who); client {
		return false
	}
	switch b := command.Body.(type) {
	case *fsm.ClientRemove, *fsm.TokenRemove:
		return true
	case *fsm.ClientSet:
		return !b.Gives(view)
	case *fsm.KeyState:
		return b.Disable
	case *fsm.KeyMarkedState:
		return b.Change.Disable
	case *fsm.CeremonyOpen:
		return onlyRemovesOperators(view, b.Open)
	case *fsm.CeremonyApprove:
		c, ok := view.Ceremony(b.Ceremony)
		return ok && onlyRemovesOperators(view, c.Open)
	}
	return false
}

func onlyRemovesOperators(view *fsm.View, open []byte) bool {
	o, err := fsm.ParseOpen(open)
	cluster, ok := view.Cluster()
	if err != nil || !ok || o.Proposal == nil {
		return false
	}
	set, next := cluster.Operators, o.Proposal
	added := slices.ContainsFunc(next.Operators, func(x fsm.Operator) bool {
		former, ok := set.Find(x.Fingerprint())
		return !ok || former.Name != x.Name
	})
	return !added && len(next.Operators) < len(set.Operators) && next.Approvals >= set.Approvals && reflect.DeepEqual(next.Policy, cluster.Policy)
}
