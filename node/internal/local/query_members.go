package local

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// MemberAnswer is what [AskMembers] has got for one member.
type MemberAnswer[A any] struct {
	Member *fsm.Member
	Answer A
}

// AskMembers calls ask for all members of a state at the same time, also for this node, and returns the
// results in the order of the members' names. The context of ask ends after timeout, which is stretched
// for members that are far apart.
func AskMembers[A any](ctx context.Context, n *Node, view *fsm.View, timeout time.Duration, ask func(context.Context, *fsm.Member) A) []MemberAnswer[A] {
	ctx, cancel := context.WithTimeout(ctx, n.Stretch(timeout))
	defer cancel()
	members := MembersByName(view)
	answers := make([]MemberAnswer[A], len(members))
	var asking sync.WaitGroup
	for i, m := range members {
		asking.Go(func() { answers[i] = MemberAnswer[A]{m, ask(ctx, m)} })
	}
	asking.Wait()
	return answers
}

// AskOthers is [AskMembers] without this node, for callers that deal with each answer as it comes.
func (n *Node) AskOthers(ctx context.Context, view *fsm.View, timeout time.Duration, ask func(context.Context, dkek.NodeID)) {
	AskMembers(ctx, n, view, timeout, func(ctx context.Context, m *fsm.Member) Empty {
		if m.ID != n.ID() {
			ask(ctx, m.ID)
		}
		return Empty{}
	})
}
