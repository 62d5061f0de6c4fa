package nodetest

import (
	"context"
	"errors"
	"sync"

	"github.com/keycustodian/keycustodian/node"
)

// Refresh assigns each node that was reopened after a restore to the field Node of its [Member]. Until then, that field
// holds the closed node, because an assignment in the background would race with the test. [Cluster.Eventually] and
// [Cluster.Leader] call Refresh. No other goroutine may use a restored member during the call.
func (c *Cluster) Refresh() {
	for m := range c.reopened.Range {
		m.(*Member).adoptReopenedNode()
	}
}

func (m *Member) adoptReopenedNode() {
	if reopened, ok := m.cluster.reopened.LoadAndDelete(m); ok {
		m.Node = reopened.(*node.Node)
	}
}

// startReopening reopens the member's node whenever a restore stops it, as nodectl run does, until stop is called or
// the test ends. If the node cannot be reopened, the error is logged and m.Node remains the closed node.
func (m *Member) startReopening() (stop func()) {
	ctx, cancel := context.WithCancel(m.cluster.T.Context())
	var running sync.WaitGroup
	current := m.Node
	running.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-current.Done():
			}
			if !errors.Is(current.Err(), node.ErrReopen) {
				return
			}
			reopened, err := current.Reopen(context.WithoutCancel(ctx))
			if err != nil {
				m.cluster.T.Logf("%s: reopen: %v", m.Name, err)
				return
			}
			m.cluster.reopened.Store(m, reopened)
			current = reopened
		}
	})
	return func() {
		cancel()
		running.Wait()
		m.adoptReopenedNode()
	}
}
