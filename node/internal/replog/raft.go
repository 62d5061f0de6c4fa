package replog

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Raft implements [Log] with a hashicorp/raft group that consists of the cluster's own nodes. Create
// one with [OpenRaft].
//
// In comments, "Raft" without a link means the library. The library's transport and log store are
// wrapped in layers that observe it and work around its faults.
//
// The layers of the transport, from the library down to the network, are:
//
//   - a [heartbeatGuard], which prevents incoming heartbeats from racing with Raft's main loop, and passes
//     the other requests through a [followerGuard];
//   - a [trackingTransport] (the tracker), which records what other members have acknowledged;
//   - a [voteTimer], which lets the election timeout allow for other members' disks;
//   - a [restoreGuard], which isolates a node that was restored from a backup;
//   - [RaftConfig.Transport].
//
// The layers of the log store, from the library down to the disk, are:
//
//   - a [configurationLog], which stops a leader that cannot store a configuration;
//   - a [notifyingLog], which notifies the tracker that there are new entries to send;
//   - a [snapshotAlignedLog], which makes the log continue from the end of a restored snapshot;
//   - a [tailRepairLog], which rewrites the last entries if Raft deleted them and then failed to
//     write their replacements, and which also carries out compaction;
//   - the layers of [raftStores], which cache entries, record failed writes and verify checksums.
type Raft struct {
	*Router // forwards proposals and reads to the leader

	config          RaftConfig
	raft            *raft.Raft
	stores          *raftStores
	repairLog       *tailRepairLog      // a layer of the log store
	tracker         *trackingTransport  // observes the traffic to and from other members
	votes           *voteTimer          // measures how long other members take to vote
	restoreGuard    *restoreGuard       // isolates a log that was restored from a backup
	receiver        *snapshotReceiver   // supervises snapshots that a leader sends to this node
	fsm             *fsmAdapter         // applies committed entries to config.Machine
	appliedFile     *AppliedIndexFile   // persists the applied index, to detect a rollback of the stores
	lastIndexAtOpen uint64              // the last index in the log or its snapshot when it was opened
	transferGuard   transferGuard       // limits leadership transfers to one in each term
	progress        replicationProgress // when this member last had all committed entries

	batcher    commandBatcher[raft.ApplyFuture] // groups concurrent commands
	futureGate wait.Gate                        // lets Close wait briefly for each pending [raft.Future]

	// A newly elected leader first applies all earlier entries, and then sets leaderTerm until its leadership ends.
	leaderTerm atomic.Pointer[leaderTerm]

	errMu     sync.Mutex    // guards stopErr
	stopErr   error         // why the log has stopped; nil while it is running
	stoppedCh chan struct{} // closed when stopErr is set

	stopLoops chan struct{}  // closed to stop the background loops, after Raft has shut down
	loops     sync.WaitGroup // counts the background loops

	shutdownMu sync.Mutex     // guards shutdown
	shutdown   *shutdownState // nil until Close is called
}

var _ Log = (*Raft)(nil)

// OpenRaft opens the stores, starts Raft, and applies the entries that are known to be committed. It fails if
// the stores are damaged, belong to another node or cluster, or end before the index in the [AppliedIndexFile].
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
	stores.snapshots.reuseVerification.Store(true)
	defer stores.snapshots.reuseVerification.Store(false)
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
		repairLog:       repairLog,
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
	l.replayCommitted(alignedLog.restoredIndex.Load())
	l.startLoops(leaderNotify)
	return l, nil
}

// replayCommitted applies the entries after the snapshot that this node knows to be committed. Raft would apply
// none of them until a leader has committed a new entry. It delivers them again then, and they are skipped.
func (l *Raft) replayCommitted(snapshotIndex uint64) {
	defer close(l.fsm.replayed)
	committed := l.appliedFile.Latest().Index
	if isSoleVoter(l.raft.GetConfiguration().Configuration(), l.fsm.selfID) {
		// Whatever a sole voter has stored is on a quorum. The file may be behind if the disk is full.
		committed = l.lastIndexAtOpen
	}
	for index := snapshotIndex + 1; index <= committed && l.fsm.stopErr == nil; index++ {
		var entry raft.Log
		if err := l.stores.log.GetLog(index, &entry); err != nil {
			l.fsm.stopApplying(fmt.Errorf("node: replay entry %d: %w", index, err))
		} else if entry.Type == raft.LogCommand || entry.Type == raft.LogConfiguration {
			l.fsm.applyEntry(&entry)
		}
	}
	_ = l.appliedFile.Sync() // as in ApplyBatch
}

// raftEventBufferSize is the capacity of the channels on which Raft reports events. If the receiver
// falls further behind, Raft blocks on a leadership notification, and drops an observation.
const raftEventBufferSize = 64

// prepareStores checks that the stores belong to this node and have not been rolled back, that is,
// replaced by an older copy. It also drops log entries that the newest snapshot invalidates. It returns
// the file that records the applied index, and the last index in the log or its snapshot.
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
		c.Logger.Warn("discarded Raft log entries that the newest snapshot supersedes; "+
			"no action is needed", "dropped", droppedDescription)
	}
	appliedFile, err := OpenAppliedIndexFile(c.appliedIndexPath(), hasState, lastIndex)
	if c.Dir == "" && c.Memory != nil {
		appliedFile, err = c.Memory.Mark, c.Memory.Mark.checkLogNotBehind(lastIndex)
	}
	if err != nil {
		return nil, 0, err
	}
	// Bootstrap writes term 1, in which no leader is ever elected, and then the first entry. After a crash in
	// between, the term would prevent another Bootstrap.
	if term, _ := stores.stable.GetUint64([]byte(keyCurrentTerm)); term == 1 && lastIndex == 0 {
		if err := stores.stable.SetUint64([]byte(keyCurrentTerm), 0); err != nil {
			return nil, 0, fmt.Errorf("node: open log: %w: %w", ErrDisk, err)
		}
	}
	return appliedFile, lastIndex, nil
}

// initComponents creates the components that surround Raft, and connects them to each other.
// l.restoreGuard must already be set. l.raft is not set until later.
func (l *Raft) initComponents(alignedLog *snapshotAlignedLog) {
	c := &l.config
	l.Router = NewRouter(l, c.ID, c.Peers, c.HeartbeatTimeout, c.leaderWaitTimeout(), c.RequestTimeout)
	l.Router.currentTerm = func() uint64 { return l.raft.CurrentTerm() }
	l.batcher.apply = l.submitToRaft
	l.fsm = &fsmAdapter{
		selfID:      raft.ServerID(c.ID),
		machine:     c.Machine,
		appliedFile: l.appliedFile,
		checkMeta:   l.checkSnapshotMembers,
		alignLog:    alignedLog.alignWithSnapshot,
		fail:        l.fail,
		replayed:    make(chan struct{}),
	}
	l.receiver = &snapshotReceiver{stop: l.stopLoops}

	l.initTracker()
	// Before each compaction, the log store calls this hook for the first index that it must retain
	// for the members that are catching up.
	alignedLog.tailRepairLog.firstNeededIndex = l.pruneBacklogs

	// From now on, an unrecoverable error in a store stops the log.
	l.stores.stable.fail = l.fail
	l.stores.stable.awaitRetry = l.awaitSpaceIfSoleVoter
	l.stores.monitored.fail = l.fail
	l.stores.checksummed.fail = l.fail
}

// initTracker creates l.tracker, and configures the components in it that adjust how a leader
// replicates to its followers. l.restoreGuard and l.fsm must already be set.
func (l *Raft) initTracker() {
	l.votes = &voteTimer{raftTransport: l.restoreGuard, heartbeatTimeout: l.config.HeartbeatTimeout}
	l.tracker = newTrackingTransport(l.votes, l.config.OnPeerIndex)

	// Notify each follower of a new commit index at once, without waiting for Raft's timer.
	l.tracker.runCommitNotifier = l.commitNoticeLoop

	// An idle leader repeatedly sends its commit index to the followers. The idle throttle delays those
	// requests, but only for followers that respond to heartbeats within this timeout.
	l.tracker.idleThrottle.responseTimeout = raftHeartbeatInterval(l.config.HeartbeatTimeout)

	// A member that is sent a snapshot also needs the entries that follow it, which are its backlog.
	// The tracker measures the growth of each backlog by the bytes of commands that this node applies.
	l.tracker.backlogs.appliedBytes = l.fsm.appliedBytes.Load
}

// startRaft starts the library, which restores the newest snapshot, and sets l.raft.
func (l *Raft) startRaft(logger hclog.Logger, alignedLog *snapshotAlignedLog, leaderNotify chan<- bool) error {
	conf := l.config.hashicorpConfig(logger, leaderNotify)
	guarded := newGuardedRaft(l.tracker, followerGuard{
		logs: notifyingLog{alignedLog, &l.tracker.idleThrottle}, appliedFile: l.appliedFile, repairsTail: true,
		stop: func(_ *raft.Raft, cause error) { l.fail(cause) },
	})
	transport := guarded.transport.withFeaturesOf(l.tracker) // closed by Raft's shutdown

	// NewRaft writes the current term. If that fails, the [voteStore] stops the log and terminates the
	// calling goroutine, so NewRaft needs a goroutine of its own.
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		l.raft, err = raft.NewRaft(conf, l.fsm, guarded.logs, l.stores.stable, l.stores.snapshots, transport)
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
	guarded.attach(l.raft)
	l.adjustElectionTimeout() // NewRaft's write is the first measurement of the disk
	return nil
}

// startLoops starts the background goroutines. Closing l.stopLoops stops them.
func (l *Raft) startLoops(leaderNotify <-chan bool) {
	// rewrite inspects or changes each incoming request, other than a heartbeat, before Raft gets it.
	rewrite := func(rpc raft.RPC) raft.RPC {
		// Record the size of an incoming snapshot, for the check of the disk space.
		l.stores.snapshots.recordIncoming(rpc)
		// Record the leader's commit index, from which CurrentAsOf is derived.
		l.recordRequest(rpc)
		// A candidate that still has a leader on record rejects every pre-vote, which can block all
		// elections. If this node is in that state, clear the record.
		l.campaignIfStuckCandidate(rpc)
		// Track the transfer of a snapshot, and abort it if it stalls.
		return l.receiver.intercept(rpc)
	}
	// Pass incoming requests to Raft. The restore guard and CheckMember see each one before rewrite.
	l.loops.Go(func() {
		l.tracker.forwardRequests(l.stopLoops, l.restoreGuard.refuseIfPreRestore, l.newMemberChecker(), rewrite)
	})

	const blocking = false // Raft drops an observation instead of waiting for monitorLoop
	events := make(chan raft.Observation, raftEventBufferSize)
	l.raft.RegisterObserver(raft.NewObserver(events, blocking, isLeaderOrRoleChange))

	l.loops.Go(func() { l.leadershipLoop(leaderNotify) }) // prepares this node when it is elected
	l.loops.Go(func() { l.monitorLoop(events) })          // tracks the leader
	l.loops.Go(l.appliedIndexLoop)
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
