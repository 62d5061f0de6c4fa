package replog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// raftTransport carries Raft's messages. Its LocalAddr is the address at which other members reach
// this node.
type raftTransport interface {
	raft.Transport
	raft.WithPreVote
}

// DefaultHeartbeatTimeout is the default of RaftConfig.HeartbeatTimeout.
const DefaultHeartbeatTimeout = 500 * time.Millisecond

// DefaultRequestTimeout is how long a request may take: 10 s, and longer in proportion to a longer heartbeat.
func DefaultRequestTimeout(heartbeat time.Duration) time.Duration {
	return 20 * max(heartbeat, DefaultHeartbeatTimeout)
}

// RaftConfig describes one member of a node's own Raft group.
type RaftConfig struct {
	ID        string        // the node ID in hex: permanent and never reused
	ClusterID string        // the cluster ID in hex
	Dir       string        // folder of the stores, with the mark next to it; "" keeps all in memory, for tests
	Memory    *MemoryStores // with Dir "": the stores that outlive a restart; nil: none do
	Transport raftTransport // closed by Close
	Machine   Machine
	Peers     PeerClient
	Logger    *slog.Logger

	// Stamp puts the leader's time into a command, and refuses an invalid command. The leader
	// calls it right before the command is appended. It must not keep or change the bytes that it
	// is given. Nil leaves commands as they are.
	Stamp func(command []byte, now time.Time) ([]byte, error)
	// OnLeadershipGained is called when this node has become leader and its state contains everything that was
	// committed before. Its context ends with the leadership. If it fails, leadership is handed
	// on. Lost is called after every call of Gained: at once if Gained failed, else when the
	// leadership ends.
	OnLeadershipGained func(ctx context.Context, term uint64) error
	OnLeadershipLost   func()
	// Settled, if set, is called with the last index of log and snapshot before Raft starts: this
	// node has neither voted nor acknowledged anything yet. An error refuses the start.
	BeforeStart func(last uint64) error
	// CheckMember, if set, is called before the first request of each other member is accepted,
	// and may block. last returns the last index of the log. An error stops the log.
	CheckMember func(from raft.ServerID, last func() uint64) error
	// OnPeerIndex, if set, is called when another member is known to have a committed entry on its
	// disk. That is many times a second, so it must be quick.
	OnPeerIndex func(id raft.ServerID, index uint64)
	// EndsWithRestore, if set, reports whether the state ends with the restore of a backup at this index. It needs FetchLogEnd,
	// which asks another member where its log ends.
	EndsWithRestore func(index uint64) bool
	FetchLogEnd     func(context.Context, Peer) (LogEnd, error)
	// OnFatal is called once, on a goroutine of its own, with the reason why the log has stopped and
	// the node must exit. Close does not cause a call.
	OnFatal func(error)

	// HeartbeatTimeout is the time for which a follower waits for a leader before it asks for votes, and
	// the time for which it waits for these. If it is shorter than a machine's longest pause, the
	// leader changes often. Default 500 ms: after a leader falls silent, there is none for about a
	// second.
	HeartbeatTimeout time.Duration
	// Departures, if set, reports that a leader has ended before its silence shows it.
	ExitDetector peerExitDetector
	// LeaderLeaseTimeout is the time for which a leader that hears from no majority goes on leading. At most
	// Heartbeat; default four fifths of it.
	LeaderLeaseTimeout time.Duration
	// LeaderWaitTimeout is the time for which a request waits for a leader. Default four times Heartbeat.
	LeaderWaitTimeout time.Duration
	// RequestTimeout bounds a request whose context has none. Default: see DefaultRequestTimeout.
	RequestTimeout time.Duration
	// SnapshotAfter is the number of new entries after which a snapshot is due. With 0 that also
	// depends on the size of the state: see isSnapshotDue.
	SnapshotAfter uint64
	// SnapshotInterval is how often the log checks whether a snapshot is due. Default 30 s.
	SnapshotInterval time.Duration
	// TrailingLogs is the number of entries that stay in the log after a snapshot. Default and
	// minimum: 10240.
	TrailingLogs uint64
}

// Raft is a member of a node's own Raft group.
type Raft struct {
	*Router
	config          RaftConfig
	raft            *raft.Raft
	stores          *raftStores
	tracker         *trackingTransport
	restoreGuard    *restoreGuard
	receiver        *snapshotReceiver
	machine         *fsmAdapter
	appliedFile     *AppliedIndexFile
	lastIndexAtOpen uint64 // the last index of log and snapshot at the start
	transferGuard   transferGuard
	batcher         commandBatcher[raft.ApplyFuture]
	futureGate      wait.Gate

	leaderTerm   atomic.Pointer[leaderTerm] // nil unless leading with a state up to date
	takeoverDone atomic.Bool                // Gained is done and the term not over

	errMu      sync.Mutex
	stopErr    error         // why the log has stopped
	stoppedCh  chan struct{} // closed with err
	stopLoops  chan struct{} // ends the loops, after Raft
	loops      sync.WaitGroup
	shutdownMu sync.Mutex
	shutdown   *shutdownState // nil until Close
}

var _ Log = (*Raft)(nil)

// OpenRaft opens the stores, checks that they are undamaged and reach the mark, and starts Raft. A
// new node is bootstrapped afterwards, or added by a leader.
func OpenRaft(config RaftConfig) (_ *Raft, err error) {
	if err := config.setDefaultsAndValidate(); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	logger := NewRaftLogger(config.Logger)
	stores, err := openStores(config.Dir, config.Memory, logger)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			stores.close()
		}
	}()
	stores.snapshots.starting.Store(true)
	defer stores.snapshots.starting.Store(false)
	config.installFaultHooks(stores)
	hasState, err := stores.hasState()
	if err != nil {
		return nil, err
	}
	if err := config.checkOrRecordOwner(stores, hasState); err != nil {
		return nil, err
	}
	last, dropped, err := reconcileLogWithSnapshot(stores.logPath, stores.log, stores.snapshots)
	if err != nil {
		return nil, err
	}
	if dropped != "" {
		config.Logger.Warn("dropped part of the log", "dropped", dropped)
	}
	appliedFile, err := OpenAppliedIndexFile(config.appliedIndexPath(), hasState, last)
	if err != nil {
		return nil, err
	}
	if config.BeforeStart != nil {
		if err := config.BeforeStart(last); err != nil {
			return nil, err
		}
	}

	tail, err := newTailRepairLog(stores)
	if err != nil {
		return nil, err
	}

	l := &Raft{config: config, stores: stores, appliedFile: appliedFile, lastIndexAtOpen: last, stoppedCh: make(chan struct{}), stopLoops: make(chan struct{})}
	if l.restoreGuard, err = newRestoreGuard(l); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	l.tracker = newTrackingTransport(l.restoreGuard, config.OnPeerIndex)
	l.batcher.apply = l.submitToRaft
	l.Router = NewRouter(l, config.ID, config.Peers, config.HeartbeatTimeout, config.LeaderWaitTimeout, config.RequestTimeout)
	l.tracker.runCommitNotifier = l.commitNoticeLoop
	l.Router.currentTerm = func() uint64 { return l.raft.CurrentTerm() }
	seam := &snapshotAlignedLog{tailRepairLog: tail}
	log := notifyingLog{seam, &l.tracker.idleThrottle}
	l.tracker.idleThrottle.responseTimeout = config.HeartbeatTimeout / 10
	l.machine = &fsmAdapter{selfID: raft.ServerID(config.ID), machine: config.Machine, appliedFile: appliedFile, alignLog: seam.alignWithSnapshot, fail: l.fail}
	l.receiver = &snapshotReceiver{stop: l.stopLoops, disk: stores.monitored, fail: l.fail}
	l.tracker.backlogs.appliedBytes, tail.firstNeededIndex = l.machine.appliedBytes.Load, l.pruneBacklogs
	stores.stable.fail, stores.monitored.fail, stores.checksummed.fail = l.fail, l.fail, l.fail
	// Raft's loop waits until leadershipLoop reads from this channel, which may take a moment.
	notify := make(chan bool, 64)
	// NewRaft may have to write the term. If that fails, failAndExitOnError ends the goroutine that called it.
	started := make(chan struct{})
	guarded := GuardHeartbeats(l.tracker) // Raft's shutdown closes it
	go func() {
		defer close(started)
		l.raft, err = raft.NewRaft(config.hashicorpConfig(logger, notify), l.machine, log, stores.stable, stores.snapshots, guarded)
	}()
	<-started
	if l.raft == nil && err == nil {
		err = l.Err()
	}
	if err != nil {
		if l.machine.restoreErr != nil { // Raft logs the cause and returns another error
			err = &DamagedLogError{Path: filepath.Join(config.Dir, "snapshots"), Cause: l.machine.restoreErr}
		}
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	guarded.Attach(l.raft)
	l.loops.Go(func() {
		l.tracker.forwardRequests(l.stopLoops, l.restoreGuard.refuseIfPreRestore, l.newMemberChecker(), func(rpc raft.RPC) raft.RPC {
			stores.snapshots.recordIncoming(rpc)
			l.campaignIfStuckCandidate(rpc)
			return seam.correctAppendEntries(l.receiver.intercept(rpc))
		})
	})
	events := make(chan raft.Observation, 64)
	l.raft.RegisterObserver(raft.NewObserver(events, false, func(o *raft.Observation) bool {
		switch o.Data.(type) {
		case raft.LeaderObservation, raft.RaftState:
			return true
		}
		return false
	}))
	l.loops.Go(func() { l.leadershipLoop(notify) })
	l.loops.Go(func() { l.monitorLoop(events) })
	l.loops.Go(l.snapshotLoop)
	if config.ExitDetector != nil {
		l.loops.Go(l.fastFailoverLoop)
	}
	return l, nil
}

// setDefaultsAndValidate sets the defaults and refuses settings that cannot work.
func (c *RaftConfig) setDefaultsAndValidate() error {
	setDefault(&c.HeartbeatTimeout, DefaultHeartbeatTimeout)
	setDefault(&c.LeaderLeaseTimeout, c.HeartbeatTimeout*4/5)
	setDefault(&c.LeaderWaitTimeout, 4*c.HeartbeatTimeout)
	setDefault(&c.RequestTimeout, DefaultRequestTimeout(c.HeartbeatTimeout))
	setDefault(&c.SnapshotInterval, 30*time.Second)
	setDefault(&c.TrailingLogs, minTrailingLogs)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	switch {
	case c.ID == "" || c.Machine == nil || c.Transport == nil:
		return errors.New("ID, Machine and Transport are needed")
	case c.TrailingLogs < minTrailingLogs:
		return fmt.Errorf("a TrailingLogs of %d is less than %d", c.TrailingLogs, minTrailingLogs)
	case c.LeaderLeaseTimeout > c.HeartbeatTimeout:
		return fmt.Errorf("a Lease of %v is longer than the Heartbeat, %v", c.LeaderLeaseTimeout, c.HeartbeatTimeout)
	}
	return validateAdvertiseAddress(string(c.Transport.LocalAddr()))
}

func setDefault[T comparable](value *T, standard T) {
	if *value == *new(T) {
		*value = standard
	}
}

// validateAdvertiseAddress refuses an address that only works on its own host: other members store it in
// their configuration and connect to it.
func validateAdvertiseAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil // a name on an in-memory network
	}
	if ip := net.ParseIP(host); host == "" || port == "" || port == "0" || ip != nil && ip.IsUnspecified() {
		return fmt.Errorf("%q is not an address that other members can reach: advertise one", addr)
	}
	return nil
}

// appliedIndexPath returns the path of the mark. It is next to the folder of the stores, so that the mark
// stays when older stores are put back.
func (c *RaftConfig) appliedIndexPath() string {
	if c.Dir == "" {
		return ""
	}
	return filepath.Join(filepath.Dir(c.Dir), "mark")
}

func (c *RaftConfig) hashicorpConfig(logger hclog.Logger, notify chan<- bool) *raft.Config {
	r := raft.DefaultConfig()
	r.ProtocolVersion = raft.ProtocolVersionMax
	r.LocalID = raft.ServerID(c.ID)
	r.Logger = logger
	r.NotifyCh = notify
	r.HeartbeatTimeout = c.HeartbeatTimeout
	r.ElectionTimeout = c.HeartbeatTimeout
	r.LeaderLeaseTimeout = c.LeaderLeaseTimeout
	r.MaxAppendEntries = 64
	r.BatchApplyCh = true                // see batches
	r.SnapshotThreshold = math.MaxUint64 // see snapshotLoop
	r.TrailingLogs = c.TrailingLogs
	r.ShutdownOnRemove = false // Close shuts Raft down, and only the first Shutdown can be waited for
	r.PreVoteDisabled = false  // a node that was cut off must not depose a leader
	r.NoLegacyTelemetry = true
	return r
}

// Bootstrap makes this node the only member of a new cluster.
func (l *Raft) Bootstrap(ctx context.Context) error {
	hasState, err := l.stores.hasState()
	if err != nil {
		return err
	}
	if hasState {
		return fmt.Errorf("node: bootstrap: %w", ErrInitialised)
	}
	self := raft.Server{ID: raft.ServerID(l.config.ID), Address: l.config.Transport.LocalAddr(), Suffrage: raft.Voter}
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	future := &FutureWaiter[raft.Future]{}
	err = future.StartAndWait(ctx, &l.futureGate, func() raft.Future { return l.raft.BootstrapCluster(raft.Configuration{Servers: []raft.Server{self}}) })
	if errors.Is(err, raft.ErrCantBootstrap) {
		err = ErrInitialised
	}
	if err != nil {
		return fmt.Errorf("node: bootstrap: %w", err)
	}
	l.restartLeaderWait() // no election was possible until now
	return nil
}

// fail stops the log permanently.
func (l *Raft) fail(cause error) {
	if l.markStopped(cause) && l.config.OnFatal != nil {
		go l.config.OnFatal(cause)
	}
}

// markStopped makes every later request fail with cause, unless the log has ended before.
func (l *Raft) markStopped(cause error) bool {
	l.errMu.Lock()
	defer l.errMu.Unlock()
	if l.stopErr != nil {
		return false
	}
	l.stopErr = cause
	close(l.stoppedCh)
	return true
}

// Err implements Log.
func (l *Raft) Err() error {
	l.errMu.Lock()
	defer l.errMu.Unlock()
	return l.stopErr
}
