// Package local has what all parts of a node share: the node's identity, the state that its
// cluster agreed on, and calls to the other members. It decides nothing for any of the parts.
package local

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/fault"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// Config has the constants of a node.
type Config struct {
	Name             string // for people
	AdvertiseAddress string // where members reach this node
	APIAddress       string // where its API answers
	Logger           *slog.Logger
	Files            datadir.Files
	MaxRoundTrip     time.Duration // the greatest to a member: see Stretch
	Clock            func() time.Time
	// HasRequiredSink is true if the sinks that are passed to [Node.SetAuditSinks] include a required one.
	HasRequiredSink bool
}

// Node is what all parts of this node share. It begins sealed, and gets in this order its seal secret
// (SetSealSecret), its identity (InitIdentity), its port (Listen) and its cluster (Enter).
type Node struct {
	config     Config
	auditSinks AuditSinks // nil: the node has none
	reporter   StatusReporter

	ctx        context.Context // ends at BeginClose
	cancel     context.CancelFunc
	loops      sync.WaitGroup
	stopErr    atomic.Pointer[error]
	fenced     atomic.Bool                  // see Fenced
	stopped    chan struct{}                // closed once, when the node cannot go on
	sealedErr  atomic.Pointer[error]        // nil: the node is not sealed
	sealSecret atomic.Pointer[secret.Bytes] // changed by FinishReseal

	id atomic.Pointer[dkek.NodeID] // callers may ask for it while the node is being unsealed

	// Set when the node is unsealed, in this order, and constant afterwards.
	server        *transport.Server
	deviceHasDKEK bool // the node is in no cluster, but its device holds a DKEK and keys

	identityMu        sync.Mutex // guards identity and its file
	identity          Identity
	currentKey        atomic.Pointer[NodeKey] // identity.Key
	maxCommandVersion atomic.Uint64
	savedVersion      atomic.Uint64 // see enabledVersionFile

	clusterAtStart atomic.Pointer[dkek.ClusterID] // nil: the node was in none when it started
	membership     atomic.Pointer[Membership]
	freshness      freshnessTracker
	hostFallbackAt atomic.Pointer[time.Time] // see RecentViewForHost; nil: never
	barrierBatch   barrierBatcher
	gossip         gossipState
	reports        reportCache
	failpointHook  atomic.Pointer[func(ctx context.Context, point string) error] // see SetFailpointHook
}

// New returns a node that is sealed with [ErrStarting].
func New(config Config) *Node {
	n := &Node{config: config, stopped: make(chan struct{})}
	n.MarkSealed(ErrStarting)
	n.maxCommandVersion.Store(fsm.CommandVersion)
	n.barrierBatch.lock = wait.NewLock()
	n.ctx, n.cancel = context.WithCancel(context.Background())
	return n
}

// ID never changes. It is zero until the node has its identity.
func (n *Node) ID() dkek.NodeID {
	if id := n.id.Load(); id != nil {
		return *id
	}
	return dkek.NodeID{}
}

// Name is the node's name for people.
func (n *Node) Name() string { return n.config.Name }

// AdvertiseAddress is the address at which members reach this node.
func (n *Node) AdvertiseAddress() string { return n.config.AdvertiseAddress }

// APIAddress is the address at which the node's API answers.
func (n *Node) APIAddress() string { return n.config.APIAddress }

func (n *Node) Logger() *slog.Logger { return n.config.Logger }

// Files are the small files in the node's data folder.
func (n *Node) Files() datadir.Files { return n.config.Files }

// MaxRoundTrip is the greatest round trip to a member that the configuration allows for.
func (n *Node) MaxRoundTrip() time.Duration { return n.config.MaxRoundTrip }

// Context ends when the node begins to close.
func (n *Node) Context() context.Context { return n.ctx }

// BeginClose ends the node's context, and so tells its loops to end.
func (n *Node) BeginClose() { n.cancel() }

// Close closes the node's port and waits until its loops have ended.
func (n *Node) Close() (err error) {
	n.cancel()
	if n.server != nil {
		err = n.server.Close()
	}
	n.loops.Wait()
	return err
}

// Done is closed when the node has stopped by itself: see Stop.
func (n *Node) Done() <-chan struct{} { return n.stopped }

// ScaleTimeout returns a timeout that waits for members, as long as their distance demands.
func (n *Node) ScaleTimeout(timeout time.Duration) time.Duration {
	return transport.ScaleTimeout(timeout, n.config.MaxRoundTrip)
}

// StopWithError ends the node's work permanently; the process is expected to exit.
func (n *Node) StopWithError(err error) {
	if n.stopErr.CompareAndSwap(nil, &err) {
		n.config.Logger.Error("the node stops", "reason", err)
		if removed, ok := n.View().Removed(n.ID()); ok { // whichever part called Stop
			n.recordRemoval(removed.Index)
		}
		close(n.stopped)
	}
}

// Err says why the node has stopped by itself, or nil.
func (n *Node) Err() error {
	if err := n.stopErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Fingerprint is that of the node's public key. Zero while sealed.
func (n *Node) Fingerprint() dkek.Fingerprint {
	if own := n.currentKey.Load(); own != nil {
		return own.Fingerprint
	}
	return dkek.Fingerprint{}
}

// SelfCaller is the program that this node runs in. It may do what a member may.
func (n *Node) SelfCaller() Caller {
	return Caller{Kind: CallerSelf, Fingerprint: n.Fingerprint(), Name: n.config.Name}
}

// Now returns the time of the node's configured clock.
func (n *Node) Now() time.Time { return n.config.Clock() }

// Go starts a loop that ends with the node.
func (n *Node) Go(loop func(ctx context.Context)) {
	n.loops.Go(func() { loop(n.ctx) })
}

// StartChangeLoop runs step at each change and each tick until the node ends. A step that failed is
// repeated at the next one.
func (n *Node) StartChangeLoop(changed <-chan struct{}, every time.Duration, step func(ctx context.Context)) {
	n.Go(func(ctx context.Context) {
		tick := wait.Tick(every)
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-tick:
				tick = wait.Tick(every)
			}
			step(ctx)
		}
	})
}

// SetFailpointHook is for tests and builds with faults. Reach calls reached from now on, and its error ends the step there.
func (n *Node) SetFailpointHook(reached func(ctx context.Context, point string) error) {
	n.failpointHook.Store(&reached)
}

// Failpoint tells a test that a point in the table of crash points was reached.
func (n *Node) Failpoint(ctx context.Context, point string) error {
	fault.Reach(point)
	if reached := n.failpointHook.Load(); reached != nil {
		return (*reached)(ctx, point)
	}
	return nil
}

// ProposeTimeout limits a proposal whose caller set no deadline.
const ProposeTimeout = 30 * time.Second

// Empty is the request or answer of a peer call that has no content.
type Empty struct{}

// NormaliseAddress returns an address as its member gives it. The table of members and Raft's
// configuration may have it with zeros before the port: see uniqueAddress in package members.
func NormaliseAddress(addr string) string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return addr
	}
	return net.JoinHostPort(host, strings.TrimLeft(port, "0"))
}

// RemovedFile says that this node was removed from its cluster. It has the log index of the
// removal, in decimal. Without it, a removed node that is started again would wait for ever:
// the other members tell it nothing.
const RemovedFile = "removed"

// RemovedError returns the error, matching [replog.ErrRemoved], of a node that was removed at this log index.
func RemovedError(index string) error {
	return fmt.Errorf("node: %w (log index %s)", replog.ErrRemoved, index)
}

// recordRemoval writes RemovedFile, before anything can see that this node has stopped.
func (n *Node) recordRemoval(index uint64) {
	if err := n.config.Files.Write(RemovedFile, strconv.AppendUint(nil, index, 10)); err != nil {
		n.config.Logger.Warn("members: the removal could not be recorded", "reason", err)
	}
}

// CheckNotRemoved refuses the start of a node that was told of its removal.
func (n *Node) CheckNotRemoved() error {
	index, err := n.config.Files.Read(RemovedFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: %s: %w", RemovedFile, err)
	}
	return RemovedError(fmt.Sprintf("%.20s", index))
}
