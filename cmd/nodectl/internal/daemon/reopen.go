package daemon

import (
	"context"
	"errors"
	"log/slog"

	"github.com/keycustodian/keycustodian/node"
)

// runUntilStopped waits until ctx is cancelled or the node stops by itself, and returns the node that the caller must
// close. If a restore stops the node, it reopens the node and continues to wait. After an error, the node is closed.
func runUntilStopped(ctx context.Context, n Daemon, health *probeServer, logger *slog.Logger) (Daemon, error) {
	for {
		select {
		case <-ctx.Done():
			logger.Info("stopping")
			return n, nil
		case <-n.Done():
		}
		stopped, isNode := n.(*node.Node)
		if !isNode || !errors.Is(n.Err(), node.ErrReopen) {
			return n, nil
		}

		logger.Info("reopening the node for a restore")
		health.node.Store(nil)
		reopened, err := stopped.Reopen(ctx)
		if err != nil {
			return nil, err
		}
		n = reopened
		health.node.Store(new(n))
	}
}
