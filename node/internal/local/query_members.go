package local

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// MemberResult is what [QueryMembers] has got for one member.
type MemberResult[A any] struct {
	Member *fsm.Member
	Result A
}

// QueryMembers calls ask for all members of a state at the same time, also for this node, and returns the
// results in the order of the members' names. The context of ask ends after timeout, which is stretched
// for members that are far apart.
func QueryMembers[A any](ctx context.Context, n *Node, view *fsm.View, timeout time.Duration, ask func(context.Context, *fsm.Member) A) []MemberResult[A] {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(timeout))
	defer cancel()
	members := SortedMembers(view)
	answers := make([]MemberResult[A], len(members))
	var asking sync.WaitGroup
	for i, m := range members {
		asking.Go(func() { answers[i] = MemberResult[A]{m, ask(ctx, m)} })
	}
	asking.Wait()
	return answers
}

// QueryOtherMembers is [QueryMembers] without this node, for callers that deal with each answer as it comes.
func (n *Node) QueryOtherMembers(ctx context.Context, view *fsm.View, timeout time.Duration, ask func(context.Context, dkek.NodeID)) {
	QueryMembers(ctx, n, view, timeout, func(ctx context.Context, m *fsm.Member) Empty {
		if m.ID != n.ID() {
			ask(ctx, m.ID)
		}
		return Empty{}
	})
}
