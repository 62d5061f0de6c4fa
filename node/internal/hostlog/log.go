package hostlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Config describes a member that uses a host's log.
type Config struct {
	ID, Name    string // the node's ID and name
	Cluster     dkek.ClusterID
	Replica     *Replica                 // the state machine to which the host passes committed entries
	AppliedFile *replog.AppliedIndexFile // records the furthest position that this node has ever applied
	Files       datadir.Files
	Peers       replog.PeerClient
	Logger      *slog.Logger
	// Stamp validates a command and returns a copy that includes the leader's time.
	// See [replog.RaftConfig].
	Stamp func(command []byte) ([]byte, error)
	// MemberByName looks up a member in the replicated state, and reports whether it exists.
	MemberByName func(name string) (replog.Peer, bool)
	// NameInState returns this node's name in the replicated state, or "" if it is not listed there.
	NameInState func() string
	// QueryTerm returns the result of [Log.Term] on another member.
	QueryTerm func(ctx context.Context, peer replog.Peer) (uint64, error)
	// Fatal is called at most once, with the reason why the node must stop. The host keeps running.
	Fatal func(error)
	// Heartbeat is the unit from which retry delays and request timeouts are derived.
	// The default is 500 ms.
	Heartbeat time.Duration
}

// Log implements replog.Log with the replicated log of a host, the program that embeds the node. Each of
// the host's servers embeds one node, called its custodian. The Router forwards requests to the custodian
// of the host's leader, where they arrive at AppendAsLeader and ReadIndexAsLeader.
//
// A barrier confirms that a node has applied every entry that was committed before the barrier started.
// ReadIndexAsLeader runs one on the leader, and ReadBarrier on any member.
//
// A rollback occurs when the host is restored from a backup, so that the state loses entries that the node
// had applied. The Log then refuses every command except fsm.Recover, which starts a new incarnation.
// Rollbacks are detected by comparing positions. A position is an incarnation and a log index within it.
type Log struct {
	*replog.Router
	config Config
	// caughtUpUntil holds the channel that the host's Changed method returned before this node last caught
	// up as the leader. The host closes it when the leadership may have changed. See isCaughtUp.
	caughtUpUntil atomic.Pointer[<-chan struct{}]
	barriers      barrierBatcher // lets concurrent reads share a barrier
	appends       appendTracker  // tracks whether every appended entry has been applied
	hostCalls     wait.Gate      // tracks the appends and barriers in progress, so that Close can wait for them
	rollback      *rollbackDetector

	errMu  sync.Mutex
	err    error
	failed chan struct{} // closed when err is set
	stop   context.CancelFunc
	loops  sync.WaitGroup
}

var _ replog.Log = (*Log)(nil)

// Open attaches a log to the replica in config and starts its background work.
func Open(config Config) (*Log, error) {
	config.Heartbeat = cmp.Or(config.Heartbeat, replog.DefaultHeartbeatTimeout)
	rollback, err := openRollbackDetector(config.Files)
	if err != nil {
		return nil, err
	}
	l := &Log{config: config, rollback: rollback, failed: make(chan struct{})}
	leaderWaitTimeout := 4 * config.Heartbeat
	l.Router = replog.NewRouter(l, config.ID, config.Peers,
		config.Heartbeat, leaderWaitTimeout, replog.DefaultRequestTimeout(config.Heartbeat))
	if err := config.Replica.connectNode(l); err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	l.stop = stop
	l.loops.Go(func() { l.watchLeader(ctx) })
	return l, nil
}

// watchLeader reports changes of the host's leader to the Router, and periodically persists the
// applied index. When this member becomes the leader, watchLeader runs a barrier, because the state
// must contain every committed entry before commands are validated against it.
func (l *Log) watchLeader(ctx context.Context) {
	if !l.awaitAttach(ctx) {
		return
	}
	host := l.host()
	retryDelay := l.config.Heartbeat / 5
	var lastLeader string
	ticker := time.NewTicker(replog.AppliedIndexSyncInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		if l.failIfMisnamed() {
			return
		}

		// Subscribe before reading the leader, so that no change is missed.
		hostChanged, entryApplied := host.Changed(), l.AppliedChanged()
		_, leaderInState := l.Leader()
		isLeader := l.HasLeaderRole()
		leaderKnown := leaderInState || isLeader
		if leaderKnown {
			// Do not wake up for applied entries. They matter only while the leader's custodian is missing
			// from the state, because one of them may add it.
			entryApplied = nil
		}

		// The Router lets requests wait for a limited time after it last knew a leader. Restart that time
		// whenever the host's leader changes, even if the new leader's custodian is still unknown:
		// SetLeaderKnown(true) resets the time, and the second call records the actual situation.
		if leader := l.HostLeader(); leader != lastLeader {
			lastLeader = leader
			l.SetLeaderKnown(true)
		}
		l.SetLeaderKnown(leaderKnown)
		l.NotifyLeaderChanged()

		// A new leader catches up by running a barrier.
		if isLeader && !l.isCaughtUp() {
			if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
				l.config.Logger.Info("the new leader cannot catch up with the host program's log yet, will retry",
					"reason", err)
				wait.Sleep(ctx, retryDelay)
				continue
			}
			if l.failIfMisnamed() { // the state is complete only after the barrier
				return
			}
			l.caughtUpUntil.Store(&hostChanged)
			l.NotifyLeaderChanged()
		}

		select {
		case <-hostChanged:
		case <-entryApplied:
		case <-ticker.C:
			if err := l.config.AppliedFile.Sync(); err != nil {
				l.config.Logger.Error("cannot save the index of the last applied log entry, will retry; "+
					"check the free space and permissions of the data directory", "error", err)
			}
		case <-ctx.Done():
		}
	}
}

// failIfMisnamed stops the node and returns true if Config.Name differs from the node's name in the
// replicated state. Names map custodians to the host's servers, so a leader that used different
// names would remove the other custodians.
func (l *Log) failIfMisnamed() bool {
	joinedAs := l.config.NameInState()
	if joinedAs == "" || joinedAs == l.config.Name {
		return false
	}
	l.fail(fmt.Errorf("node: Config.Name is %s, but this node joined its cluster as %s, and that name cannot change: "+
		"set Config.Name to the original name. If the host program uses other server IDs, also set RaftOptions.Name",
		l.config.Name, joinedAs))
	return true
}

// isCaughtUp reports whether this node has applied every entry that was committed before it became
// the leader: a barrier has confirmed that, and the host has signalled no change since.
//
// A boolean flag would not suffice. A member can lose and regain the leadership before watchLeader
// notices, and may then be missing entries that another leader acknowledged.
func (l *Log) isCaughtUp() bool {
	changed := l.caughtUpUntil.Load()
	if changed == nil {
		return false
	}
	select {
	case <-*changed:
		return false
	default:
		return true
	}
}

// advanceAppliedFile passes the replica's position to the applied index file. The replica also runs while
// no node is open, and then calls this method on a nil Log.
func (l *Log) advanceAppliedFile() {
	if l != nil {
		l.config.AppliedFile.Advance(l.config.Replica.state.Position())
	}
}

// host returns the host's log, or nil until it is attached.
func (l *Log) host() HostLog {
	log, _ := l.config.Replica.attached()
	return log
}

// Started implements replog.Log.
func (l *Log) Started() <-chan struct{} { return l.config.Replica.logAttached }

// Propose implements replog.Log. If this node has detected a rollback of the host, it refuses every
// command except the one that starts a new incarnation, so that nothing it has applied is undone
// and no share is released. It cannot leave that to the leader, which may not know of the rollback.
func (l *Log) Propose(ctx context.Context, command []byte) (replog.AppliedCommand, error) {
	if !fsm.IsRecover(command) {
		current, rolledBackFrom := l.config.Replica.positions()
		// Check only for a rollback that is already recorded, or that the running replica went through. The zero
		// position disables the comparison with the furthest position that this node has ever applied: the
		// replica may still be catching up, and its lag would look like a rollback.
		if err := l.rollback.check(current, replog.Position{}, rolledBackFrom); err != nil {
			// A new incarnation may already have been committed. ReadBarrier catches up and repeats the check.
			if _, barrierErr := l.ReadBarrier(ctx); barrierErr != nil {
				return replog.AppliedCommand{}, wrapStateError(barrierErr)
			}
		}
	}
	applied, err := l.Router.Propose(ctx, command)
	// After a refused connection, nothing was sent. Either the leader's process has exited, and the host
	// will soon elect another leader, or only its custodian has. A read barrier distinguishes the two.
	if errors.Is(err, syscall.ECONNREFUSED) {
		_, barrierErr := l.Router.ReadBarrier(ctx)
		var leaderErr *HostLeaderError
		if errors.As(barrierErr, &leaderErr) { // the host has a leader, but its custodian is down
			err = replog.WrapNotAppended(leaderErr)
		}
	}
	return applied, err
}

// AppendAsLeader implements replog.RouterBackend. It validates and timestamps command, appends it to the
// host's log, and returns the result of applying it.
func (l *Log) AppendAsLeader(ctx context.Context, command []byte) (replog.AppliedCommand, error) {
	if err := errors.Join(l.Err(), context.Cause(ctx)); err != nil {
		return replog.AppliedCommand{}, replog.WrapNotAppended(err)
	}
	if !l.HasLeaderRole() {
		return replog.AppliedCommand{}, replog.WrapNotAppended(l.notLeaderError())
	}
	if !l.isCaughtUp() {
		return replog.AppliedCommand{}, replog.WrapNotAppended(replog.ErrTakingOver)
	}
	stamped := command
	if !fsm.IsRecover(command) { // a Recover is not stamped, because the operators signed its time
		err := l.checkNotRolledBack()
		if err != nil {
			return replog.AppliedCommand{}, wrapStateError(err)
		}
		if stamped, err = l.stamp(ctx, command); err != nil {
			return replog.AppliedCommand{}, err
		}
	}
	if len(stamped) > replog.MaxCommandSize {
		return replog.AppliedCommand{}, &replog.RefusedError{
			Cause: fmt.Errorf("%w: %d bytes, limit is %d", replog.ErrTooLarge, len(stamped), replog.MaxCommandSize),
		}
	}

	index, result, err := l.appendToHost(ctx, stamped)
	notApplied, isNotApplied := result.(replog.NotAppliedResult) // committed, but this build cannot apply it
	switch {
	case errors.Is(err, replog.ErrNotAppended):
		return replog.AppliedCommand{}, err
	case err != nil:
		return replog.AppliedCommand{}, replog.WrapOutcomeUnknown(err)
	case isNotApplied:
		return replog.AppliedCommand{}, replog.WrapOutcomeUnknown(notApplied.Cause)
	}
	if _, ok := result.(fsm.Result); !ok {
		return replog.AppliedCommand{}, &ResultError{got: result}
	}
	return replog.AppliedCommand{Index: index, Result: result}, nil
}

// stamp validates and timestamps a command with Config.Stamp. Validation can fail merely because the state
// is stale. So if it fails while entries may be unapplied, stamp runs a barrier and retries once.
func (l *Log) stamp(ctx context.Context, command []byte) ([]byte, error) {
	upToDate := l.appends.allApplied(l.currentPeriod())
	stamped, err := l.config.Stamp(command)
	if err != nil && !upToDate {
		if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
			return nil, replog.WrapNotAppended(err)
		}
		if err := l.checkNotRolledBack(); err != nil { // the host may have been restored during the barrier
			return nil, wrapStateError(err)
		}
		stamped, err = l.config.Stamp(command)
	}
	if err != nil {
		return nil, &replog.RefusedError{Cause: err}
	}
	return stamped, nil
}

// appendToHost calls the host's Append method. Shortly after this member loses the leadership, it stops
// waiting even if Append has not returned, because the new leader may have discarded the entry.
func (l *Log) appendToHost(ctx context.Context, entry []byte) (uint64, any, error) {
	if !l.hostCalls.Enter() {
		return 0, nil, replog.WrapNotAppended(replog.ErrClosed)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type response struct {
		index  uint64
		result any
		err    error
	}
	responses := make(chan response, 1)
	l.appends.begin()
	go func() {
		defer l.hostCalls.Leave()
		index, result, err := l.host().Append(ctx, entry)
		outcomeKnown := err == nil || errors.Is(err, replog.ErrNotAppended)
		l.appends.end(outcomeKnown)
		responses <- response{index, result, err}
	}()

	var giveUp <-chan time.Time // fires once the host has had time to report the entry's outcome
	for {
		changed := l.host().Changed()
		if giveUp == nil && !l.HasLeaderRole() {
			giveUp = time.After(l.config.Heartbeat)
		}
		select {
		case resp := <-responses:
			return resp.index, resp.result, resp.err
		case <-giveUp:
			return 0, nil, l.notLeaderError()
		case <-ctx.Done():
			return 0, nil, context.Cause(ctx)
		case <-changed:
		}
	}
}

// ReadBarrier implements replog.Log. It also detects a rollback of the host's state.
func (l *Log) ReadBarrier(ctx context.Context) (uint64, error) {
	restores, applied := l.config.Replica.restores.Load(), l.AppliedIndex()
	index, err := l.Router.ReadBarrier(ctx)
	if err != nil {
		return index, err
	}
	if index < applied {
		// The leader is behind this member, so the host was rolled back and has yet to restore this replica.
		// Wait for that: restores counts the snapshots that the replica had restored before the barrier.
		timeoutErr := &olderLeaderError{leaderIndex: index, ownIndex: applied}
		if err := l.awaitRestore(ctx, restores, timeoutErr); err != nil {
			return index, err
		}
	}
	return index, l.checkNotRolledBack()
}

// checkNotRolledBack returns a [HostRestoredError] if the state has lost entries that this node once
// applied. The replica must have caught up with the host's log, or lag would look like a rollback.
func (l *Log) checkNotRolledBack() error {
	highest := l.config.AppliedFile.Latest() // read first, because both positions advance concurrently
	current, rolledBackFrom := l.config.Replica.positions()
	err := l.rollback.check(current, highest, rolledBackFrom)
	l.rollback.recordResult(err)
	return err
}

// HostRestoredErr returns a [HostRestoredError] if the host is known to have been rolled back and no
// new incarnation has started. It returns nil while the replica may merely be catching up.
func (l *Log) HostRestoredErr() error {
	current, rolledBackFrom := l.config.Replica.positions()
	return l.rollback.knownErr(current, rolledBackFrom)
}

// wrapStateError converts a failed check of the state into the error for a command. The command can
// be retried unless the host was rolled back.
func wrapStateError(err error) error {
	if errors.Is(err, replog.ErrHostRestored) {
		return &replog.RefusedError{Cause: err}
	}
	return replog.WrapNotAppended(err)
}

// StateErr returns the reason why the state cannot become complete without intervention, or nil.
func (l *Log) StateErr() error {
	if l.host() == nil {
		return ErrNotAttached
	}
	if err := l.HostRestoredErr(); err != nil {
		return err
	}
	return CheckFirstEntries(l.config.Replica)
}

// AppliedIndex implements replog.Log. The host's own entries do not advance the index.
func (l *Log) AppliedIndex() uint64 { return l.config.Replica.applied.Load() }

// AppliedChanged implements replog.Log.
func (l *Log) AppliedChanged() <-chan struct{} { return l.config.Replica.changed.Next() }

// WaitApplied implements replog.Log.
func (l *Log) WaitApplied(ctx context.Context, index uint64) error {
	for {
		changed := l.AppliedChanged()
		if l.AppliedIndex() >= index {
			return l.Err()
		}
		if err := l.Err(); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-l.failed:
		case <-ctx.Done():
			return fmt.Errorf("node: this node did not catch up with the host program's log in time "+
				"(it needs entry %d, and has applied %d); if this persists, check the host program's replication: %w",
				index, l.AppliedIndex(), context.Cause(ctx))
		}
	}
}

// SyncAppliedIndex implements replog.Log.
func (l *Log) SyncAppliedIndex(index uint64) error {
	if applied := l.AppliedIndex(); applied < index {
		return fmt.Errorf("node: internal error: cannot record log entry %d as applied: the last applied entry is %d",
			index, applied)
	}
	return l.config.AppliedFile.Sync()
}

// LastIndexAtOpen implements replog.Log.
func (l *Log) LastIndexAtOpen() uint64 {
	_, indexAtAttach := l.config.Replica.attached()
	return indexAtAttach
}

// LastContact implements replog.Log. A host does not report its last contact with the leader, so the
// contact is considered current for as long as a leader is known.
func (l *Log) LastContact() time.Time {
	return l.LeaderLastSeen()
}

// CurrentAsOf implements replog.Log.
func (l *Log) CurrentAsOf() time.Time { return l.LastContact() }

// DiskErr implements replog.Log. It returns nil, because the host manages the log's storage.
func (l *Log) DiskErr() error { return nil }

// SnapshotWriteErr implements replog.Log. It returns nil, because the host writes the snapshots.
func (l *Log) SnapshotWriteErr() error { return nil }

// Stats implements replog.Log.
func (l *Log) Stats() replog.Stats {
	stats := replog.Stats{
		State: "detached", AppliedIndex: l.AppliedIndex(), CommitIndex: l.AppliedIndex(),
		SnapshotRestores: l.config.Replica.restores.Load(),
	}
	host := l.host()
	if host == nil {
		return stats
	}
	stats.Leader, _ = l.Leader()
	stats.State, stats.LastIndex = "follower", host.LastIndex()
	if l.HasLeaderRole() {
		stats.State = "leader"
	}
	for _, m := range l.Members() {
		if peer, ok := l.config.MemberByName(m.Name); ok {
			stats.Members = append(stats.Members, replog.Member{Peer: peer, Voter: m.Voter})
		}
	}
	return stats
}

// TakeSnapshot makes the host write a snapshot now. It is supported only for a log created by [OnRaft].
func (l *Log) TakeSnapshot() error {
	host, ok := l.host().(*raftHost)
	if !ok {
		return errors.ErrUnsupported
	}
	return host.raft.Snapshot().Error()
}

// Err implements replog.Log.
func (l *Log) Err() error {
	l.errMu.Lock()
	defer l.errMu.Unlock()
	return l.err
}

// setErr records why the log has stopped. It returns false if a cause was already recorded.
func (l *Log) setErr(cause error) bool {
	l.errMu.Lock()
	defer l.errMu.Unlock()
	if l.err != nil {
		return false
	}
	l.err = cause
	close(l.failed)
	return true
}

// fail stops the node, unless the log has already stopped. Like advanceAppliedFile, it accepts a nil Log.
func (l *Log) fail(cause error) {
	if l == nil {
		return
	}
	if isFirst := l.setErr(cause); isFirst {
		go l.config.Fatal(cause)
	}
}

// Close implements replog.Log. The host's log and the replica keep running. Close waits briefly for
// pending requests, because the host may shut down its Raft next, which abandons queued requests.
func (l *Log) Close(ctx context.Context) error {
	l.setErr(replog.ErrClosed)
	l.config.Replica.disconnectNode(l)
	l.stop()
	l.loops.Wait()
	ctx, cancel := context.WithTimeout(ctx, closeTimeout)
	defer cancel()
	l.hostCalls.Close(ctx)
	if host, ok := l.host().(*raftHost); ok {
		host.gate.AwaitEmpty(ctx)
	}
	return l.config.AppliedFile.Sync()
}

// closeTimeout is how long Close waits for the host to complete pending requests.
const closeTimeout = 2 * time.Second
