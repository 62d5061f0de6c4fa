// Package local provides what all components of a node have in common: the node's identity and seal
// secret, its copy of the replicated state, and the means to propose commands and call other
// members. Features such as keys and ceremonies are implemented in the packages that are built on
// this one.
//
// Start with [Node]. A component changes the replicated state with [Node.Propose], and reads it
// through an immutable [fsm.View]. The local copy of the state can lag behind the cluster, so there
// are several ways to obtain a view:
//
//   - [Node.View] returns the local state at once, however old it is.
//   - [Node.RecentView] returns a state that is recent enough to authorise a key operation.
//   - [Node.LatestView] first passes a read barrier, that is, it waits until the local state
//     contains every command that any member has acknowledged. This requires a quorum.
//
// A node replicates the state either with its own Raft group or, if it is embedded in a host
// program, through that program's log (the host log).
//
// The package maintains these invariants:
//
//   - Node exports no fields, so components can change it only through its methods.
//   - Node does not return its seal secret, under which secrets are encrypted on disk. A component
//     obtains a cipher for its own purpose from [Node.DeriveBox].
//   - A change to the node's identity is written to disk before it takes effect.
//   - A node that is fenced (see [Node.FencedErr]) proposes no commands.
//
// DESIGN.md explains how nodes cope with wrong clocks.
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
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// Config holds the settings of a [Node]. They do not change while the node runs.
type Config struct {
	Name             string // human-readable name of the node
	AdvertiseAddress string // address at which other members reach the node
	APIAddress       string // address at which the node serves its API
	Logger           *slog.Logger
	Files            datadir.Files    // the small files in the node's data directory
	MaxRoundTrip     time.Duration    // longest expected round trip to a member; see [Node.ScaleTimeout]
	Clock            func() time.Time // the node's wall clock; must not be nil

	// HasRequiredSink reports whether the sinks passed to [Node.SetAuditSinks] include a required one,
	// that is, a sink that must accept an operation's audit record for the operation to succeed.
	HasRequiredSink bool

	Settings fsm.MemberSettings // see [Node.Settings]

	// HostReplica is the copy of the state to which the host program applies the host log. It is nil if
	// the node has its own log.
	HostReplica *hostlog.Replica
}

// Node holds the state that is shared by all components of a running node.
//
// A new Node is sealed: it cannot decrypt its files yet. A normal start gives it, in this order, its seal
// secret ([Node.SetSealSecret]), its identity ([Node.InitIdentity]), its network port
// ([Node.Listen]) and its cluster ([Node.EnterCluster]). Requests can arrive at any of these
// stages, which is why many fields are atomic.
type Node struct {
	// These fields are set before any goroutine uses the node, and do not change afterwards.
	config     Config
	auditSinks AuditSinks     // nil if the node has no audit sinks
	reporter   StatusReporter // source of this node's own status report

	ctx        context.Context // cancelled by BeginClose and Close
	cancel     context.CancelFunc
	loops      sync.WaitGroup               // goroutines started by the Go method
	stopErr    atomic.Pointer[error]        // set by the first call of StopWithError
	fenced     atomic.Bool                  // a recovery has declared the node lost; see FencedErr
	held       atomic.Pointer[error]        // why the node runs without Raft; see HeldErr
	stopped    chan struct{}                // closed by the first call of StopWithError
	sealedErr  atomic.Pointer[error]        // why the node is sealed; nil if it is unsealed
	sealSecret atomic.Pointer[secret.Bytes] // nil until SetSealSecret; replaced by FinishReseal

	id atomic.Pointer[dkek.NodeID] // nil until InitIdentity

	// These fields are set while the node is being unsealed, and do not change afterwards.
	server        *transport.Server
	deviceHasDKEK bool // the node is in no cluster, yet its device holds a DKEK and may hold keys

	identityMu sync.Mutex // guards identity and the identity file
	identity   Identity
	currentKey atomic.Pointer[NodeKey] // identity.Key, readable without identityMu

	maxCommandVersion atomic.Uint64 // highest command version that the node supports; tests can override it
	versionRaiseLock  wait.Lock     // held while this node proposes to raise the command version

	clusterAtStart atomic.Pointer[dkek.ClusterID] // nil if the node was in no cluster when it started
	membership     atomic.Pointer[Membership]     // nil until EnterCluster
	freshness      freshnessTracker               // when a quorum last confirmed the local state
	hostFallbackAt atomic.Pointer[time.Time]      // when RecentViewForHost last fell back after an error
	barrierBatch   barrierBatcher                 // read barriers of BatchedLatestView
	gossip         gossipState                    // which members are alive, according to gossip
	reports        reportCache                    // the other members' most recent status reports
	clocks         clockState                     // the members' clocks, and the agreed time

	failpointHook atomic.Pointer[func(ctx context.Context, point string) error] // see SetFailpointHook
}

// New returns a sealed node whose [Node.SealedErr] is [ErrStarting].
func New(config Config) *Node {
	n := &Node{config: config, stopped: make(chan struct{})}
	n.MarkSealed(ErrStarting)
	n.maxCommandVersion.Store(fsm.CommandVersion)
	n.clocks.startedAt = time.Now()
	n.clocks.poll.Store(&clockPoll{})
	n.clocks.record.Store(&timeRecord{})
	n.barrierBatch.lock = wait.NewLock()
	n.versionRaiseLock = wait.NewLock()
	n.ctx, n.cancel = context.WithCancel(context.Background())
	return n
}

// ID returns the node's permanent ID, or the zero ID before [Node.InitIdentity] has been called.
func (n *Node) ID() dkek.NodeID {
	if id := n.id.Load(); id != nil {
		return *id
	}
	return dkek.NodeID{}
}

// Name returns the node's human-readable name.
func (n *Node) Name() string { return n.config.Name }

// AdvertiseAddress returns the address at which other members reach this node.
func (n *Node) AdvertiseAddress() string { return n.config.AdvertiseAddress }

// APIAddress returns the address at which the node serves its API.
func (n *Node) APIAddress() string { return n.config.APIAddress }

// Settings returns the part of the node's configuration that the replicated state records.
func (n *Node) Settings() fsm.MemberSettings { return n.config.Settings }

// Logger returns the node's logger.
func (n *Node) Logger() *slog.Logger { return n.config.Logger }

// Files gives access to the small files in the node's data directory.
func (n *Node) Files() datadir.Files { return n.config.Files }

// MaxRoundTrip returns the longest round trip to a member that the configuration allows for.
func (n *Node) MaxRoundTrip() time.Duration { return n.config.MaxRoundTrip }

// Context returns a context that is cancelled when the node begins to close.
func (n *Node) Context() context.Context { return n.ctx }

// BeginClose cancels the node's context, which tells the goroutines started by [Node.Go] to return.
// It does not wait for them.
func (n *Node) BeginClose() { n.cancel() }

// Close cancels the node's context, closes its network port, and waits for the goroutines started
// by [Node.Go] to return.
func (n *Node) Close() (err error) {
	n.cancel()
	if n.server != nil {
		err = n.server.Close()
	}
	n.loops.Wait()
	return err
}

// Done returns a channel that is closed by [Node.StopWithError]. [Node.Close] does not close it.
func (n *Node) Done() <-chan struct{} { return n.stopped }

// ScaleTimeout adapts a timeout for an exchange with other members to the latency of the network.
// If the configured round trip exceeds [transport.DefaultRoundTrip], the timeout grows in
// proportion. Otherwise it is unchanged.
func (n *Node) ScaleTimeout(timeout time.Duration) time.Duration {
	return transport.ScaleTimeout(timeout, n.config.MaxRoundTrip)
}

// StopWithError reports a fatal error: it logs err, stores it for [Node.Err], and closes the
// [Node.Done] channel. The owner of the node is then expected to close it. Only the first call has
// an effect.
func (n *Node) StopWithError(err error) {
	if isFirst := n.stopErr.CompareAndSwap(nil, &err); !isFirst {
		return
	}
	n.config.Logger.Error("the node is stopping", "reason", err)
	// A node that was removed from its cluster must not start again (see RemovedFile). Record a
	// removal here, so that it does not matter which component stopped the node. Do so before the
	// channel is closed, because the process may then exit at once.
	if removed, ok := n.View().Removed(n.ID()); ok {
		n.recordRemoval(removed.Index)
	}
	close(n.stopped)
}

// Err returns the error passed to the first call of [Node.StopWithError], or nil if there was none.
func (n *Node) Err() error {
	if err := n.stopErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Fingerprint returns the fingerprint of the current node key, or the zero value before
// [Node.InitIdentity] has been called.
func (n *Node) Fingerprint() dkek.Fingerprint {
	if key := n.currentKey.Load(); key != nil {
		return key.Fingerprint
	}
	return dkek.Fingerprint{}
}

// SelfCaller returns the [Caller] for requests that originate in this process, from the host
// program or from the node itself. That caller has the permissions of a member.
func (n *Node) SelfCaller() Caller {
	return Caller{Kind: CallerSelf, Fingerprint: n.Fingerprint(), Name: n.config.Name}
}

// Now returns the time on this node's own clock, [Config.Clock], which may be wrong. See also [Node.AgreedTime].
func (n *Node) Now() time.Time { return n.config.Clock() }

// Go runs loop in a new goroutine, which [Node.Close] waits for. The function must return once its
// context is cancelled.
func (n *Node) Go(loop func(ctx context.Context)) {
	n.loops.Go(func() { loop(n.ctx) })
}

// StartChangeLoop starts a goroutine that calls step after each receive from changed, and also once
// per interval, until the node closes. The periodic call lets step retry work that failed. If changed
// is nil, there are only the periodic calls.
func (n *Node) StartChangeLoop(changed <-chan struct{}, interval time.Duration, step func(ctx context.Context)) {
	n.Go(func(ctx context.Context) {
		tick := wait.AfterAligned(interval) // fires once, unlike time.Tick
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-tick:
				tick = wait.AfterAligned(interval)
			}
			step(ctx)
		}
	})
}

// SetFailpointHook installs a function that [Node.Failpoint] calls from now on. It is meant for
// tests and for builds with the "faults" tag.
func (n *Node) SetFailpointHook(hook func(ctx context.Context, point string) error) {
	n.failpointHook.Store(&hook)
}

// Failpoint marks a named point in the code at which a test can pause the node, crash it, or inject
// an error. The caller should abort its current step if there is an error. Without a hook,
// Failpoint returns nil.
func (n *Node) Failpoint(ctx context.Context, point string) error {
	fault.Failpoint(point) // may kill or suspend the process, but only in builds with the "faults" tag
	if hook := n.failpointHook.Load(); hook != nil {
		return (*hook)(ctx, point)
	}
	return nil
}

// ProposeTimeout is the default time limit for proposing a command. See [WithProposeTimeout].
const ProposeTimeout = 30 * time.Second

// Empty is the request or response type of an RPC that carries no data in that direction.
type Empty struct{}

// NormaliseAddress removes leading zeros from the port of addr, so that "host:07400" becomes
// "host:7400". An address that cannot be parsed is returned unchanged.
//
// The zeros come from package members. Addresses must be unique in the member table and in the Raft
// configuration, but a member can move to an address that is still listed for another member. Its
// port is then padded with zeros, which gives a different text for the same address.
func NormaliseAddress(addr string) string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return addr
	}
	return net.JoinHostPort(host, strings.TrimLeft(port, "0"))
}

// RemovedFile is the name of the file which records that this node was removed from its cluster. It
// contains the log index of the removal, in decimal. A removed node that is restarted cannot rely on
// its log to show the removal, because the other members no longer replicate the log to it.
const RemovedFile = "removed"

// RemovedError returns the error of a node that was removed from its cluster at the given log
// index. The error wraps [replog.ErrRemoved].
func RemovedError(index string) error {
	return fmt.Errorf("node: %w (log index %s)", replog.ErrRemoved, index)
}

// recordRemoval writes [RemovedFile]. A failure is only logged, since the node is stopping anyway.
func (n *Node) recordRemoval(index uint64) {
	if err := n.config.Files.Write(RemovedFile, strconv.AppendUint(nil, index, 10)); err != nil {
		n.config.Logger.Warn("members: cannot record on disk that this node was removed; do not restart it",
			"reason", err)
	}
}

// CheckNotRemoved returns nil if [RemovedFile] does not exist. Otherwise the node must not start,
// and the result is a [RemovedError] or the error from reading the file.
func (n *Node) CheckNotRemoved() error {
	index, err := n.config.Files.Read(RemovedFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: %s: %w", RemovedFile, err)
	}
	// A uint64 has at most 20 digits. Truncating keeps a damaged file from flooding the message.
	return RemovedError(fmt.Sprintf("%.20s", index))
}
