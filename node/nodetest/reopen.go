package nodetest

import (
	"context"
	"errors"
	"sync"

	"github.com/keycustodian/keycustodian/node"
)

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
			m.Node, current = reopened, reopened
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}
