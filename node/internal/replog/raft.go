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

// A raftTransport carries Raft's messages, including pre-votes. Its LocalAddr must be the address at
// which other members reach this node.
type raftTransport interface {
	raft.Transport
	raft.WithPreVote
}

// DefaultHeartbeatTimeout is the default value of [RaftConfig.HeartbeatTimeout].
const DefaultHeartbeatTimeout = 500 * time.Millisecond

// DefaultRequestTimeout returns the default value of [RaftConfig.RequestTimeout]. That is 10 seconds,
// or proportionally more if heartbeatTimeout is longer than its default.
func DefaultRequestTimeout(heartbeatTimeout time.Duration) time.Duration {
	return 20 * max(heartbeatTimeout, DefaultHeartbeatTimeout)
}

// A RaftConfig configures one member of a Raft group. ID, Transport and Machine are required.
type RaftConfig struct {
	ID        string        // the node ID in hex, which is permanent and never reused
	ClusterID string        // the cluster ID in hex
	Dir       string        // the directory of Raft's stores; if empty, they are in memory, for tests
	Memory    *MemoryStores // if Dir is empty, optional in-memory stores that survive a restart
	Transport raftTransport // closed by [Raft.Close], if it implements [raft.WithClose]
	Machine   Machine       // the state machine to which committed commands are applied
	Peers     PeerClient    // sends the requests that are not Raft messages, such as forwarded proposals
	Logger    *slog.Logger  // if nil, nothing is logged

	// Stamp returns a copy of command that includes the leader's time, or an error if the command is
	// invalid. The leader calls it before appending the command, and may call it again after an error.
	// It must not modify or retain its argument. If Stamp is nil, commands are appended unchanged.
	Stamp func(command []byte, now time.Time) ([]byte, error)

	// OnLeadershipGained, if not nil, is called when this node has become the leader and has applied
	// everything that was committed before. Until it succeeds, the leader appends only the commands
	// that the function itself proposes, which it recognises by a value in ctx. ctx is cancelled when
	// the leadership ends. If the function fails, the node tries to transfer leadership, and calls the
	// function again for as long as it remains the leader.
	OnLeadershipGained func(ctx context.Context, term uint64) error

	// OnLeadershipLost, if not nil, is called once after each call of OnLeadershipGained: immediately
	// if that call failed, and otherwise when the leadership ends.
	OnLeadershipLost func()

	// BeforeStart, if not nil, is called with the last index in the log or its snapshot. Raft has not
	// started yet, so this process has neither voted nor acknowledged an entry. If BeforeStart
	// returns an error, so does [OpenRaft].
	BeforeStart func(lastIndex uint64) error

	// CheckMember, if not nil, is called before Raft receives the first request, other than a
	// heartbeat, from each member. lastIndex returns the last index in this node's log. CheckMember
	// may block. If it returns an error, the log stops. The node uses it to ask the member whether
	// this log once had more entries, before new entries can hide such a rollback.
	CheckMember func(from raft.ServerID, lastIndex func() uint64) error

	// OnPeerIndex, if not nil, is called when another member is seen to have the committed entry at
	// index on its disk. That happens many times a second, so it must be fast.
	OnPeerIndex func(id raft.ServerID, index uint64)

	// EndsWithRestore, if not nil, reports whether the last change to the state machine was the
	// restore of a backup, at the given index. If so, a [restoreGuard] isolates this node from the
	// members that have not been restored.
	EndsWithRestore func(index uint64) bool

	// FetchLogEnd asks another member for the term and index of its last entry. It is required if
	// EndsWithRestore is set.
	FetchLogEnd func(context.Context, Peer) (LogEnd, error)

	// OnFatal, if not nil, is called when an error stops the log permanently, after which the node
	// must exit. It is called at most once, in its own goroutine. [Raft.Close] does not cause a call.
	OnFatal func(error)

	// HeartbeatTimeout is how long the leader may be silent before a follower starts an election, which
	// it does after a further random delay. It also serves as the election timeout. If it is shorter
	// than the longest pause of a machine, the leader changes needlessly. The default is 500 ms, with
	// which a silent leader is replaced in about a second.
	HeartbeatTimeout time.Duration

	// ExitDetector, if not nil, lets a follower notice that the leader's process has exited, and
	// start an election without waiting for HeartbeatTimeout.
	ExitDetector peerExitDetector

	// LeaderLeaseTimeout is how long a leader remains the leader without contact with a quorum. It
	// must not exceed HeartbeatTimeout. The default is four fifths of HeartbeatTimeout.
	LeaderLeaseTimeout time.Duration

	// LeaderWaitTimeout is the longest time that a request waits for a leader. The default is four
	// times HeartbeatTimeout.
	LeaderWaitTimeout time.Duration

	// RequestTimeout limits a request whose context has no deadline. Regardless of any deadline, it also
	// limits the wait to enqueue an entry in Raft. For the default, see [DefaultRequestTimeout].
	RequestTimeout time.Duration

	// SnapshotAfter is the number of new entries after which a snapshot is due. If it is 0, the
	// threshold depends on the size of the state: see [RaftConfig.isSnapshotDue].
	SnapshotAfter uint64

	// SnapshotInterval is the minimum time between checks whether a snapshot is due. A random delay
	// of up to the same length is added. The default is 30 seconds.
	SnapshotInterval time.Duration

	// TrailingLogs is the number of recent entries that compaction after a snapshot leaves in the log.
	// More may remain, for example for a member that is catching up from a snapshot. The default,
	// which is also the minimum, is 10240.
	TrailingLogs uint64
}

// Raft implements [Log] with a hashicorp/raft group that consists of the cluster's own nodes. Create
// one with [OpenRaft].
//
// In comments, "Raft" without a link means the library. The library's transport and log store are
// wrapped in layers that observe it and work around its faults.
//
// The layers of the transport, from the library down to the network, are:
//
//   - [GuardHeartbeats], which keeps incoming heartbeats from racing with Raft's main loop;
//   - a [trackingTransport] (the tracker), which records what other members have acknowledged;
//   - a [restoreGuard], which isolates a node that was restored from a backup;
//   - [RaftConfig.Transport].
//
// The layers of the log store, from the library down to the disk, are:
//
//   - a [notifyingLog], which tells the tracker that there are new entries to send;
//   - a [snapshotAlignedLog], which makes the log continue from the end of a restored snapshot;
//   - a [tailRepairLog], which puts back the last entries if Raft deleted them and then failed to
//     write their replacements, and which also carries out compaction;
//   - the layers of [raftStores], which cache entries, record failed writes and verify checksums.
type Raft struct {
	*Router // forwards proposals and reads to the leader

	config          RaftConfig
	raft            *raft.Raft
	stores          *raftStores
	tracker         *trackingTransport // observes the traffic to and from other members
	restoreGuard    *restoreGuard      // isolates a log that was restored from a backup
	receiver        *snapshotReceiver  // supervises snapshots that a leader sends to this node
	fsm             *fsmAdapter        // applies committed entries to config.Machine
	appliedFile     *AppliedIndexFile  // persists the applied index, to detect a rollback of the stores
	lastIndexAtOpen uint64             // the last index in the log or its snapshot when it was opened
	transferGuard   transferGuard      // limits leadership transfers to one in each term

	batcher    commandBatcher[raft.ApplyFuture] // groups concurrent commands
	futureGate wait.Gate                        // lets Close wait briefly for the futures in progress

	// A newly elected leader first applies all earlier entries, and sets leaderTerm. It then calls
	// config.OnLeadershipGained, and sets takeoverDone. Both are cleared when its leadership ends.
	leaderTerm   atomic.Pointer[leaderTerm]
	takeoverDone atomic.Bool

	errMu     sync.Mutex    // guards stopErr
	stopErr   error         // why the log has stopped; nil while it is running
	stoppedCh chan struct{} // closed when stopErr is set

	stopLoops chan struct{}  // closed to stop the background loops, after Raft has shut down
	loops     sync.WaitGroup // counts the background loops

	shutdownMu sync.Mutex     // guards shutdown
	shutdown   *shutdownState // nil until Close is called
}

var _ Log = (*Raft)(nil)

// OpenRaft opens the stores and starts Raft. It fails if the stores are damaged, belong to another
// node or cluster, or end before the applied index that is recorded in the [AppliedIndexFile].
//
// A node with empty stores does not belong to a group yet. Either call [Raft.Bootstrap], or have the
// leader of an existing group add it.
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
			stores.closeLogFile()
		}
	}()
	// openStores has just verified the checksum of the newest snapshot. Skip that slow check when the
	// snapshot is opened again during startup.
	stores.snapshots.starting.Store(true)
	defer stores.snapshots.starting.Store(false)
	config.installFaultHooks(stores) // does nothing unless fault injection is compiled in

	appliedFile, lastIndex, err := config.prepareStores(stores)
	if err != nil {
		return nil, err
	}
	if config.BeforeStart != nil {
		if err := config.BeforeStart(lastIndex); err != nil {
			return nil, err
		}
	}

	repairLog, err := newTailRepairLog(stores)
	if err != nil {
		return nil, err
	}
	alignedLog := &snapshotAlignedLog{tailRepairLog: repairLog}
	l := &Raft{
		config:          config,
		stores:          stores,
		appliedFile:     appliedFile,
		lastIndexAtOpen: lastIndex,
		stoppedCh:       make(chan struct{}),
		stopLoops:       make(chan struct{}),
	}
	if l.restoreGuard, err = newRestoreGuard(l); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	l.initComponents(alignedLog)

	leaderNotify := make(chan bool, raftEventBufferSize)
	if err := l.startRaft(logger, alignedLog, leaderNotify); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	l.startLoops(alignedLog, leaderNotify)
	return l, nil
}

// raftEventBufferSize is the capacity of the channels on which Raft reports events. If the receiver
// falls further behind, Raft blocks on a leadership notification, and drops an observation.
const raftEventBufferSize = 64

// prepareStores checks that the stores belong to this node and have not been rolled back, and drops
// log entries that the newest snapshot invalidates. It returns the file that records the applied
// index, and the last index in the log or its snapshot.
func (c *RaftConfig) prepareStores(stores *raftStores) (*AppliedIndexFile, uint64, error) {
	hasState, err := stores.hasState()
	if err != nil {
		return nil, 0, err
	}
	if err := c.checkOrRecordOwner(stores, hasState); err != nil {
		return nil, 0, err
	}
	lastIndex, droppedDescription, err := reconcileLogWithSnapshot(stores.logPath, stores.log, stores.snapshots)
	if err != nil {
		return nil, 0, err
	}
	if droppedDescription != "" {
		c.Logger.Warn("dropped part of the log", "dropped", droppedDescription)
	}
	appliedFile, err := OpenAppliedIndexFile(c.appliedIndexPath(), hasState, lastIndex)
	if err != nil {
		return nil, 0, err
	}
	return appliedFile, lastIndex, nil
}

// initComponents creates the components that surround Raft, and connects them to each other.
// l.restoreGuard must already be set. l.raft is not set until later.
func (l *Raft) initComponents(alignedLog *snapshotAlignedLog) {
	c := &l.config
	l.Router = NewRouter(l, c.ID, c.Peers, c.HeartbeatTimeout, c.LeaderWaitTimeout, c.RequestTimeout)
	l.Router.currentTerm = func() uint64 { return l.raft.CurrentTerm() }
	l.batcher.apply = l.submitToRaft
	l.fsm = &fsmAdapter{
		selfID:      raft.ServerID(c.ID),
		machine:     c.Machine,
		appliedFile: l.appliedFile,
		alignLog:    alignedLog.alignWithSnapshot,
		fail:        l.fail,
	}
	l.receiver = &snapshotReceiver{stop: l.stopLoops, monitored: l.stores.monitored, fail: l.fail}

	l.tracker = newTrackingTransport(l.restoreGuard, c.OnPeerIndex)
	// As leader, tell each follower of a new commit index at once, without waiting for Raft's timer.
	l.tracker.runCommitNotifier = l.commitNoticeLoop
	// An idle leader keeps repeating its commit index to the followers. The idle throttle holds those
	// requests back, but only for followers that respond to heartbeats within this timeout.
	l.tracker.idleThrottle.responseTimeout = c.HeartbeatTimeout / 10 // Raft's heartbeat interval

	// A member that is sent a snapshot also needs the entries that follow it, which are its backlog.
	// The tracker measures the growth of each backlog by the bytes of commands that this node applies.
	l.tracker.backlogs.appliedBytes = l.fsm.appliedBytes.Load
	// Before a compaction, the log store asks for the first index that it must retain. pruneBacklogs
	// gives up the backlogs that are too costly to keep, and returns the first index of the others.
	alignedLog.tailRepairLog.firstNeededIndex = l.pruneBacklogs

	// From now on, an unrecoverable error in a store stops the log.
	l.stores.stable.fail = l.fail
	l.stores.monitored.fail = l.fail
	l.stores.checksummed.fail = l.fail
}

// startRaft starts the library, which restores the newest snapshot, and sets l.raft.
func (l *Raft) startRaft(logger hclog.Logger, alignedLog *snapshotAlignedLog, leaderNotify chan<- bool) error {
	conf := l.config.hashicorpConfig(logger, leaderNotify)
	logStore := notifyingLog{alignedLog, &l.tracker.idleThrottle}
	guarded := GuardHeartbeats(l.tracker) // closed by Raft's shutdown

	// NewRaft writes the current term. If that fails, the [voteStore] stops the log and terminates the
	// calling goroutine, so NewRaft needs a goroutine of its own.
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		l.raft, err = raft.NewRaft(conf, l.fsm, logStore, l.stores.stable, l.stores.snapshots, guarded)
	}()
	<-done
	if l.raft == nil && err == nil {
		err = l.Err() // NewRaft did not return
	}
	if err != nil {
		// If a snapshot cannot be restored, Raft only logs the cause and returns a generic error.
		if l.fsm.restoreErr != nil {
			return &DamagedLogError{Path: filepath.Join(l.config.Dir, "snapshots"), Cause: l.fsm.restoreErr}
		}
		return err
	}
	guarded.Attach(l.raft) // the heartbeat guard needs to read Raft's term and role
	return nil
}

// startLoops starts the background goroutines. Closing l.stopLoops stops them.
func (l *Raft) startLoops(alignedLog *snapshotAlignedLog, leaderNotify <-chan bool) {
	// rewrite inspects or changes each incoming request, other than a heartbeat, before Raft gets it.
	rewrite := func(rpc raft.RPC) raft.RPC {
		// Record the size of an incoming snapshot, for the check of the disk space.
		l.stores.snapshots.recordIncoming(rpc)
		// If this node is a candidate that still believes in a leader, it would reject every pre-vote.
		// Starting a new election clears that belief.
		l.campaignIfStuckCandidate(rpc)
		// Track the transfer of a snapshot, and abort it if it stalls.
		rpc = l.receiver.intercept(rpc)
		// Keep Raft from applying uncommitted entries, and from rejecting those that follow a snapshot.
		return alignedLog.correctAppendEntries(rpc)
	}
	// Pass incoming requests to Raft. The restore guard and CheckMember see each one before rewrite.
	l.loops.Go(func() {
		l.tracker.forwardRequests(l.stopLoops, l.restoreGuard.refuseIfPreRestore, l.newMemberChecker(), rewrite)
	})

	const blocking = false // Raft drops an observation instead of waiting for monitorLoop
	events := make(chan raft.Observation, raftEventBufferSize)
	l.raft.RegisterObserver(raft.NewObserver(events, blocking, isLeaderOrRoleChange))

	l.loops.Go(func() { l.leadershipLoop(leaderNotify) }) // prepares this node when it is elected
	l.loops.Go(func() { l.monitorLoop(events) })          // tracks the leader, and persists the applied index
	l.loops.Go(l.snapshotLoop)
	if l.config.ExitDetector != nil {
		l.loops.Go(l.fastFailoverLoop)
	}
}

// isLeaderOrRoleChange reports whether o describes a change of the leader or of this node's role.
func isLeaderOrRoleChange(o *raft.Observation) bool {
	switch o.Data.(type) {
	case raft.LeaderObservation, raft.RaftState:
		return true
	}
	return false
}

// setDefaultsAndValidate replaces zero values with their defaults, and returns an error if the
// resulting configuration is invalid.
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

// setDefault sets *value to defaultValue if it is the zero value.
func setDefault[T comparable](value *T, defaultValue T) {
	if *value == *new(T) {
		*value = defaultValue
	}
}

// validateAdvertiseAddress rejects an address that can be listened on but not dialled from another
// machine, such as "0.0.0.0:7400" or one with port 0. Other members store this node's address in
// their Raft configuration in order to connect to it.
func validateAdvertiseAddress(addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil // assume that it is a name on an in-memory network
	}
	ip := net.ParseIP(host)
	anyHost := host == "" || (ip != nil && ip.IsUnspecified())
	anyPort := port == "" || port == "0"
	if anyHost || anyPort {
		return fmt.Errorf("%q is not an address that other members can reach: advertise one", addr)
	}
	return nil
}

// appliedIndexPath returns the path of the [AppliedIndexFile], or "" if the stores are in memory. The
// file, which is called "mark" on disk and in messages, is next to c.Dir instead of inside it. It
// therefore survives if c.Dir is replaced by an older copy, and reveals the rollback.
func (c *RaftConfig) appliedIndexPath() string {
	if c.Dir == "" {
		return ""
	}
	return filepath.Join(filepath.Dir(c.Dir), "mark")
}

// hashicorpConfig returns the library's configuration for c. Raft reports on notify when this node
// gains or loses leadership.
func (c *RaftConfig) hashicorpConfig(logger hclog.Logger, notify chan<- bool) *raft.Config {
	conf := raft.DefaultConfig()
	conf.ProtocolVersion = raft.ProtocolVersionMax
	conf.LocalID = raft.ServerID(c.ID)
	conf.Logger = logger
	conf.NotifyCh = notify
	conf.HeartbeatTimeout = c.HeartbeatTimeout
	conf.ElectionTimeout = c.HeartbeatTimeout
	conf.LeaderLeaseTimeout = c.LeaderLeaseTimeout

	// Send up to 64 entries in one request. BatchApplyCh makes Raft also buffer that many commands, so
	// that commandBatcher can submit a batch without waiting for Raft to receive each command.
	conf.MaxAppendEntries = 64
	conf.BatchApplyCh = true

	// Disable Raft's own snapshot schedule, which snapshotLoop replaces.
	conf.SnapshotThreshold = math.MaxUint64
	conf.TrailingLogs = c.TrailingLogs

	// Only the first call of Shutdown can wait for Raft's goroutines, so leave that call to Close.
	conf.ShutdownOnRemove = false
	// Pre-votes keep a node that returns from a partition from deposing a working leader.
	conf.PreVoteDisabled = false
	conf.NoLegacyTelemetry = true
	return conf
}

// Bootstrap creates a new Raft group with this node as its only voter. It fails with
// [ErrInitialised] if the stores are not empty.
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
	waiter := &FutureWaiter[raft.Future]{}
	err = waiter.StartAndWait(ctx, &l.futureGate, func() raft.Future {
		return l.raft.BootstrapCluster(raft.Configuration{Servers: []raft.Server{self}})
	})
	if errors.Is(err, raft.ErrCantBootstrap) {
		err = ErrInitialised
	}
	if err != nil {
		return fmt.Errorf("node: bootstrap: %w", err)
	}

	// No election was possible until now. Let requests wait for the first one, however long the node
	// has been without a leader.
	l.restartLeaderWait()
	return nil
}

// fail stops the log permanently, and reports cause to [RaftConfig.OnFatal]. It does nothing if the
// log has already stopped. It does not shut Raft down, which is left to [Raft.Close].
func (l *Raft) fail(cause error) {
	wasRunning := l.markStopped(cause)
	if wasRunning && l.config.OnFatal != nil {
		go l.config.OnFatal(cause)
	}
}

// markStopped records cause as the reason why the log has stopped, so that later requests fail with
// it. It reports whether the log was still running. If not, the earlier cause is retained.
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

// Err returns the reason why the log has stopped permanently, or nil if it is running.
func (l *Raft) Err() error {
	l.errMu.Lock()
	defer l.errMu.Unlock()
	return l.stopErr
}
