package members

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// removalPollInterval is how often a node without a log queries whether it is still a member.
const removalPollInterval = 30 * time.Second

// WatchRemoval is for a node that runs without its log, from which it would learn of its removal. It returns an error
// that wraps [replog.ErrRemoved] if a member rejects this node as removed. Otherwise it repeats the query in the
// background, and stops the node with that error. The node would otherwise trust its pinned operators indefinitely.
func (m *Manager) WatchRemoval(ctx context.Context) error {
	if err := m.queryRemoval(ctx); err != nil {
		return err
	}
	m.node.StartChangeLoop(nil /* changed */, removalPollInterval, func(ctx context.Context) {
		if err := m.queryRemoval(ctx); err != nil {
			m.node.StopWithError(err)
		}
	})
	return nil
}

// queryRemoval returns an error if a member rejects this node as removed. As in [Manager.CheckRollback], a fenced node
// may run nevertheless.
func (m *Manager) queryRemoval(ctx context.Context) error {
	others := m.Directory.OtherMembersAtStart()
	errs := make([]error, len(others))
	var queries sync.WaitGroup
	for i, member := range others {
		queries.Go(func() { _, errs[i] = m.queryPeerIndex(ctx, member) })
	}
	queries.Wait()
	for i, err := range errs {
		if errors.Is(err, transport.ErrRemoved) && m.node.FencedErr() == nil {
			return fmt.Errorf("node: %w (removal reported by the member at %s)", replog.ErrRemoved, others[i].Addr)
		}
	}
	return nil
}
