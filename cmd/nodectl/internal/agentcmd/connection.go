package agentcmd

import (
	"context"
	"log/slog"
	"os"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// fileCheckInterval is how often the agent checks whether its cluster file was replaced, and whether to refresh the
// file, for example after a failed write.
const fileCheckInterval = 5 * time.Second

// A connection holds the agent's session with the cluster. It replaces the session if the user replaces the cluster
// file, as is necessary after a restore. Requests in progress finish in the previous session.
type connection struct {
	session atomic.Pointer[cli.Session]
	log     *slog.Logger

	// Only the goroutine that runs followClusterFile uses these fields.
	file    client.ClusterFile // the content of the cluster file at the last successful check
	failing bool               // the last check failed, and a warning was logged
}

// newConnection returns a connection that owns session, which must have a cluster file.
func newConnection(session *cli.Session, log *slog.Logger) *connection {
	c := &connection{log: log, file: *session.File}
	c.session.Store(session)
	return c
}

func (c *connection) client() *client.Client { return c.session.Load().Client }

func (c *connection) close() { c.session.Load().Close() }

// followClusterFile checks the cluster file on each tick, and replaces the session if necessary, until ctx is done. It
// calls maintain in a goroutine for each session, including the first, with a context that ends with that session.
func (c *connection) followClusterFile(
	ctx context.Context, ticks <-chan time.Time, maintain func(context.Context, *cli.Session),
) {
	for {
		session := c.session.Load()
		sessionCtx, cancel := context.WithCancel(ctx)
		var maintaining sync.WaitGroup
		maintaining.Go(func() { maintain(sessionCtx, session) })
		next := c.awaitReplacement(ctx, ticks)
		cancel()
		maintaining.Wait()
		if next == nil {
			return
		}
		c.session.Store(next)
		session.Close()
		c.log.Info("the cluster file has changed, and the agent now uses it", "cluster", next.File.Cluster.ID)
	}
}

// awaitReplacement returns a session for the next usable replacement of the cluster file, or nil if ctx is done.
func (c *connection) awaitReplacement(ctx context.Context, ticks <-chan time.Time) *cli.Session {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticks:
		}
		next, err := c.reconnectIfReplaced(ctx)
		if err != nil && !c.failing && ctx.Err() == nil {
			c.log.Warn("cannot use the cluster file, so the agent continues with the nodes that it knows: "+
				"install a current cluster file", "error", api.Plain(err.Error()))
		}
		c.failing = err != nil
		if next != nil {
			return next
		}
	}
}

// reconnectIfReplaced opens a new session if the cluster file has changed. It returns nil if the current session
// remains valid.
func (c *connection) reconnectIfReplaced(ctx context.Context) (*cli.Session, error) {
	session := c.session.Load()
	// A pipe can be read only once. The client reports a missing file when it next tries to save its members.
	if info, err := os.Stat(session.App.ClusterPath()); err != nil || !info.Mode().IsRegular() {
		return nil, nil
	}
	file, err := session.App.ReadClusterFile(ctx)
	if err != nil || reflect.DeepEqual(*file, c.file) {
		return nil, err
	}

	// The session saves its own members in the file, which is no reason to replace it. An older list of the same
	// cluster would make the agent trust removed members again.
	trusted := session.Pins().Cluster
	isOwnList := reflect.DeepEqual(file.Cluster, trusted) && reflect.DeepEqual(file.Operators, c.file.Operators)
	isOlderList := file.Cluster.ID == trusted.ID && file.Cluster.OlderThan(trusted)
	if isOwnList || isOlderList {
		c.file = *file
		return nil, nil
	}
	next, err := session.Reconnect(ctx)
	if err != nil {
		return nil, err
	}
	c.file = *next.File
	return next, nil
}
