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
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
	"github.com/keycustodian/keycustodian/transport"
)

// Node is what all parts of this node share.
type Node struct {
	Name       string // for people; this and the fields up to Clock are constant
	Advertise  string // where members reach this node
	APIAddress string // where its API answers
	Logger     *slog.Logger
	Files      datadir.Files
	Audit      AuditSinks    // nil: the node has none
	RoundTrip  time.Duration // the greatest to a member: see Stretch
	Clock      func() time.Time

	Ctx       context.Context // ends at Close
	Cancel    context.CancelFunc
	Loops     sync.WaitGroup
	fatal     atomic.Pointer[error]
	Stopped   chan struct{}                // closed once, when the node cannot go on
	WhySealed atomic.Pointer[error]        // why the node is sealed; nil if it is not
	Seal      atomic.Pointer[secret.Bytes] // changed by Reseal

	// Set when the node is unsealed, in this order, and constant afterwards.
	ID     dkek.NodeID
	Server *transport.Server
	// UsedDevice: the node is in no cluster, but its device holds a DKEK and keys.
	UsedDevice bool

	IdentityMu sync.Mutex // the identity file
	Identity   Identity
	Own        atomic.Pointer[Key] // Identity.Key
	// ReadsTo is the newest command version that this node reads.
	ReadsTo atomic.Uint64

	// Set when the node enters its cluster.
	Joined       atomic.Pointer[Membership]
	Belongs      atomic.Pointer[dkek.ClusterID] // the cluster that the node enters when it starts; nil if there is none
	Contact      contact
	unanswered   atomic.Pointer[time.Time] // see FreshForProgram; nil: never
	refusalReads refusalReads
	Neighbours   neighbours
	Reports      reports
	// Describe returns what this node says about itself.
	Describe func() Report
	// Refused returns the key versions that this node's device refuses.
	Refused func() []fsm.VersionRef
	// Reached is set by tests only. It is called at each point in the table of crash points,
	// and its error ends the step there.
	Reached atomic.Pointer[func(ctx context.Context, point string) error]
}

// Membership is what a node has from the moment it is in a cluster.
type Membership struct {
	ID     dkek.ClusterID
	State  *state.State
	Log    replog.Log
	Gossip *transport.Gossip
}

func New(name, advertise, apiAddress string, logger *slog.Logger, clock func() time.Time) *Node {
	n := &Node{Name: name, Advertise: advertise, APIAddress: apiAddress, Logger: logger, Clock: clock, Stopped: make(chan struct{})}
	n.ReadsTo.Store(fsm.CommandVersion)
	n.refusalReads.turn = wait.NewLock()
	n.Ctx, n.Cancel = context.WithCancel(context.Background())
	return n
}

// Stretch returns a timeout that waits for members, as long as their distance demands.
func (n *Node) Stretch(timeout time.Duration) time.Duration {
	return transport.Stretch(timeout, n.RoundTrip)
}

// Stop ends the node's work permanently; the process is expected to exit.
func (n *Node) Stop(err error) {
	if n.fatal.CompareAndSwap(nil, &err) {
		n.Logger.Error("the node stops", "reason", err)
		if removed, ok := n.View().Removed(n.ID); ok { // whichever part called Stop
			n.noteRemoval(removed.Index)
		}
		close(n.Stopped)
	}
}

// Err says why the node has stopped by itself, or nil.
func (n *Node) Err() error {
	if err := n.fatal.Load(); err != nil {
		return *err
	}
	return nil
}

// Sealed says why the node is sealed, or nil.
func (n *Node) Sealed() error {
	if err := n.WhySealed.Load(); err != nil {
		return *err
	}
	return nil
}

// Fingerprint is that of the node's public key. Zero while sealed.
func (n *Node) Fingerprint() dkek.Fingerprint {
	if own := n.Own.Load(); own != nil {
		return own.Fingerprint
	}
	return dkek.Fingerprint{}
}

// Cluster is the ID of the cluster that the node is in; zero for none.
func (n *Node) Cluster() dkek.ClusterID {
	if m := n.Joined.Load(); m != nil {
		return m.ID
	}
	return dkek.ClusterID{}
}

// Leads tells whether this node leads its cluster and has finished taking over.
func (n *Node) Leads() bool {
	m := n.Joined.Load()
	return m != nil && m.Log.IsLeader()
}

// Self is the program that this node runs in. It may do what a member may.
func (n *Node) Self() Caller {
	return Caller{Kind: CallerSelf, Fingerprint: n.Fingerprint(), Name: n.Name}
}

func (n *Node) Now() time.Time { return n.Clock() }

// Run starts a loop that ends with the node.
func (n *Node) Run(loop func(ctx context.Context)) {
	n.Loops.Go(func() { loop(n.Ctx) })
}

// RunOnChange runs step at each change and each tick until the node ends. A step that failed is
// repeated at the next one.
func (n *Node) RunOnChange(changed <-chan struct{}, every time.Duration, step func(ctx context.Context)) {
	n.Run(func(ctx context.Context) {
		ticker := time.NewTicker(every)
		defer ticker.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-ticker.C:
			}
			step(ctx)
		}
	})
}

// Box derives the box that seals what one purpose keeps on disk.
func (n *Node) Box(purpose string) (*secret.Box, error) {
	return secret.NewBox(n.Seal.Load(), purpose)
}

// Outside says why the node is in no cluster: it was in none when it started, or it is starting
// and has not entered its own yet.
func (n *Node) Outside() error {
	if n.Belongs.Load() != nil {
		return fmt.Errorf("%w: the node starts, and has yet to enter its cluster", replog.ErrNoLeader)
	}
	if n.UsedDevice {
		return fmt.Errorf("%w. Its device holds a DKEK already: if the node was in a cluster, its data folder is not mounted: stop it, mount that, and start again", ErrNoCluster)
	}
	return ErrNoCluster
}

// Reach tells a test that a point in the table of crash points was reached.
func (n *Node) Reach(ctx context.Context, point string) error {
	fault.Reach(point)
	if reached := n.Reached.Load(); reached != nil {
		return (*reached)(ctx, point)
	}
	return nil
}

// ProposeTime limits a proposal whose caller set no deadline.
const ProposeTime = 30 * time.Second

type Nothing struct{}

// PlainAddress returns an address as its member gives it. The table of members and Raft's
// configuration may have it with zeros before the port: see otherwise in package members.
func PlainAddress(addr string) string {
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

func RemovedAt(index string) error {
	return fmt.Errorf("node: %w (log index %s)", replog.ErrRemoved, index)
}

// noteRemoval writes RemovedFile, before anything can see that this node has stopped.
func (n *Node) noteRemoval(index uint64) {
	if err := n.Files.Write(RemovedFile, strconv.AppendUint(nil, index, 10)); err != nil {
		n.Logger.Warn("members: the removal could not be recorded", "reason", err)
	}
}

// WasRemoved refuses the start of a node that was told of its removal.
func (n *Node) WasRemoved() error {
	index, err := n.Files.Read(RemovedFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: %s: %w", RemovedFile, err)
	}
	return RemovedAt(fmt.Sprintf("%.20s", index))
}

func (n *Node) Watch(tables ...fsm.Table) <-chan struct{} {
	return n.Joined.Load().State.Watch(tables...)
}
