package local

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// MemberResult is the result that [QueryMembers] obtained for one member.
type MemberResult[R any] struct {
	Member *fsm.Member
	Result R
}

// QueryMembers calls query concurrently for each member in view, including this node. It waits for
// all calls to return, and returns their results sorted by member name.
//
// The context passed to query expires after timeout, which [Node.ScaleTimeout] first extends for
// networks with a high latency.
func QueryMembers[R any](ctx context.Context, n *Node, view *fsm.View, timeout time.Duration,
	query func(context.Context, *fsm.Member) R) []MemberResult[R] {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(timeout))
	defer cancel()

	members := SortedMembers(view)
	results := make([]MemberResult[R], len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() { results[i] = MemberResult[R]{m, query(ctx, m)} })
	}
	wg.Wait()
	return results
}

// QueryOtherMembers is like [QueryMembers], but skips this node and collects no results. It suits
// callers that handle each response inside query, as soon as it arrives.
func (n *Node) QueryOtherMembers(ctx context.Context, view *fsm.View, timeout time.Duration,
	query func(context.Context, dkek.NodeID)) {
	QueryMembers(ctx, n, view, timeout, func(ctx context.Context, m *fsm.Member) Empty {
		if m.ID != n.ID() {
			query(ctx, m.ID)
		}
		return Empty{}
	})
}
