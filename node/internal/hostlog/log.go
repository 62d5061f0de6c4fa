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
	ID, Name    string // the node's
	Cluster     dkek.ClusterID
	Replica     *Replica
	AppliedFile *replog.AppliedIndexFile
	Files       datadir.Files
	Peers       replog.PeerClient
	Logger      *slog.Logger
	// Stamp does the same as RaftConfig.Stamp.
	Stamp func(command []byte) ([]byte, error)
	// MemberByName returns the member with this name, or false if the state knows none.
	MemberByName func(name string) (replog.Peer, bool)
	// NameInState returns the name that the state has for this node, or "" while it has none.
	NameInState func() string
	// QueryTerm asks another member for its [Log.Term].
	QueryTerm func(ctx context.Context, peer replog.Peer) (uint64, error)
	// Fatal is called once, with the reason why the node must stop. The host goes on.
	Fatal func(error)
	// Heartbeat sets the pace of retries. Default 500 ms.
	Heartbeat time.Duration
}

// Log implements replog.Log with a host's log.
type Log struct {
	*replog.Router
	config        Config
	caughtUpUntil atomic.Pointer[<-chan struct{}] // see isCaughtUp
	barriers      barrierBatcher
	appends       appendTracker
	hostCalls     wait.Gate // requests that the host's log has not answered yet
	rollback      *rollbackDetector

	errMu  sync.Mutex
	err    error
	failed chan struct{} // closed with err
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
	l.Router = replog.NewRouter(l, config.ID, config.Peers, config.Heartbeat, 4*config.Heartbeat, replog.DefaultRequestTimeout(config.Heartbeat))
	if err := config.Replica.setWatcher(l); err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	l.stop = stop
	l.loops.Go(func() { l.watchLeader(ctx) })
	return l, nil
}

// watchLeader watches who leads, and takes over if this member does. Before this member judges a
// command, its state must have everything that was committed.
func (l *Log) watchLeader(ctx context.Context) {
	if !l.awaitAttach(ctx) {
		return
	}
	host, leader := l.host(), ""
	ticker := time.NewTicker(replog.AppliedIndexSyncInterval)
	defer ticker.Stop()
	for ctx.Err() == nil {
		if l.failIfMisnamed() {
			return
		}
		changed, applied := host.Changed(), l.AppliedChanged()
		_, leaderKnown := l.Leader()
		isLeader := l.HasLeaderRole()
		if leaderKnown = leaderKnown || isLeader; leaderKnown {
			applied = nil // otherwise the next entry may make the leader's custodian known
		}
		if current := l.HostLeader(); current != leader { // requests wait a little for the custodian of a new leader
			leader = current
			l.SetLeaderKnown(true)
		}
		l.SetLeaderKnown(leaderKnown)
		l.NotifyLeaderChanged()
		if isLeader && !l.isCaughtUp() {
			if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
				l.config.Logger.Info("taking over: the host's log gives no barrier yet", "reason", err)
				wait.Sleep(ctx, l.config.Heartbeat/5)
				continue
			}
			if l.failIfMisnamed() { // the state is complete only after the barrier
				return
			}
			l.caughtUpUntil.Store(&changed)
			l.NotifyLeaderChanged()
		}
		select {
		case <-changed:
		case <-applied:
		case <-ticker.C:
			if err := l.config.AppliedFile.Sync(); err != nil {
				l.config.Logger.Error("the applied index could not be marked", "error", err)
			}
		case <-ctx.Done():
		}
	}
}

// failIfMisnamed stops a node whose Config.Name is not its name in its cluster. These names say which
// custodian belongs to which member of the host: as leader, this node would remove the others.
func (l *Log) failIfMisnamed() bool {
	known := l.config.NameInState()
	if known == "" || known == l.config.Name {
		return false
	}
	l.fail(fmt.Errorf("node: Config.Name is %s, but this node joined its cluster as %s, and that name cannot change: "+
		"set Config.Name to it, and if the host's servers have other IDs, set RaftOptions.Name", l.config.Name, known))
	return true
}

// isCaughtUp reports whether this node has applied every entry that was committed before it started
// to lead: a barrier has confirmed that, and the host's log has reported no change since. A member
// that leads again before follow has noticed a change may lack what another leader acknowledged.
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

// advanceAppliedFile is called by the replica when the state has grown. l is nil if no node is open.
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

// Propose implements replog.Log. The leader may not know that the host was put back. If this node
// knows it, it proposes only a new incarnation: nothing that this node has applied must be undone,
// and no share released.
func (l *Log) Propose(ctx context.Context, command []byte) (replog.AppliedCommand, error) {
	if !fsm.IsRecover(command) {
		current, rolledBackFrom := l.config.Replica.positions()
		if err := l.rollback.check(current, replog.Position{}, rolledBackFrom); err != nil { // has may lag behind the host's log, so it is not compared with the mark
			// A new incarnation may have begun that this node has yet to apply.
			if _, barrierErr := l.ReadBarrier(ctx); barrierErr != nil {
				return replog.AppliedCommand{}, wrapStateError(barrierErr)
			}
		}
	}
	applied, err := l.Router.Propose(ctx, command)
	// Nothing was sent. Either the leader's process has ended, and the host will have another leader
	// soon, or only its custodian.
	if leaderErr := (*HostLeaderError)(nil); errors.Is(err, syscall.ECONNREFUSED) {
		if _, barrierErr := l.Router.ReadBarrier(ctx); errors.As(barrierErr, &leaderErr) {
			err = replog.WrapNotAppended(leaderErr)
		}
	}
	return applied, err
}

// AppendAsLeader implements replog.RouterBackend.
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
	if !fsm.IsRecover(command) { // operators signed its time
		err := l.checkNotRolledBack()
		if err != nil {
			return replog.AppliedCommand{}, wrapStateError(err)
		}
		if stamped, err = l.stamp(ctx, command); err != nil {
			return replog.AppliedCommand{}, err
		}
	}
	if len(stamped) > replog.MaxCommandSize {
		return replog.AppliedCommand{}, &replog.RefusedError{Cause: fmt.Errorf("%w: %d bytes, at most %d", replog.ErrTooLarge, len(stamped),
			replog.MaxCommandSize)}
	}
	index, result, err := l.appendToHost(ctx, stamped)
	switch notApplied, isNotApplied := result.(replog.NotAppliedResult); {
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

// stamp calls Stamp. A refusal counts only if the state had every committed entry, as in package replog.
func (l *Log) stamp(ctx context.Context, command []byte) ([]byte, error) {
	current := l.appends.allApplied(l.period())
	stamped, err := l.config.Stamp(command)
	if err != nil && !current {
		if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
			return nil, replog.WrapNotAppended(err)
		}
		if err := l.checkNotRolledBack(); err != nil { // the host may have been put back meanwhile
			return nil, wrapStateError(err)
		}
		stamped, err = l.config.Stamp(command)
	}
	if err != nil {
		return nil, &replog.RefusedError{Cause: err}
	}
	return stamped, nil
}

// appendToHost is the host's Append. It stops waiting when this member has lost the lead, even if the
// host does not: another leader may have dropped the entry.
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
		l.appends.end(err == nil || errors.Is(err, replog.ErrNotAppended))
		responses <- response{index, result, err}
	}()
	var giveUp <-chan time.Time // fires when the host has had time to say what became of the entry
	for {
		changed := l.host().Changed()
		if giveUp == nil && !l.HasLeaderRole() {
			giveUp = time.After(l.config.Heartbeat)
		}
		select {
		case a := <-responses:
			return a.index, a.result, a.err
		case <-giveUp:
			return 0, nil, l.notLeaderError()
		case <-ctx.Done():
			return 0, nil, context.Cause(ctx)
		case <-changed:
		}
	}
}

// ReadBarrier implements replog.Log.
func (l *Log) ReadBarrier(ctx context.Context) (uint64, error) {
	restores, applied := l.config.Replica.restores.Load(), l.AppliedIndex()
	index, err := l.Router.ReadBarrier(ctx)
	if err == nil && index < applied {
		err = l.awaitRestore(ctx, restores, &olderLeaderError{leader: index, own: applied})
	}
	if err == nil {
		err = l.checkNotRolledBack()
	}
	return index, err
}

// checkNotRolledBack fails if the state, which has everything in the host's log, lacks something that this node
// has applied.
func (l *Log) checkNotRolledBack() error {
	highest := l.config.AppliedFile.Latest() // read before the state, which goes on growing
	current, rolledBackFrom := l.config.Replica.positions()
	err := l.rollback.check(current, highest, rolledBackFrom)
	l.rollback.recordResult(err)
	return err
}

// HostRestoredErr returns a [HostRestoredError] if the host was put back to the state that the replica has, and
// operators have not signed a new incarnation yet. It returns nil while it is not known how much of
// the state is still missing.
func (l *Log) HostRestoredErr() error {
	current, rolledBackFrom := l.config.Replica.positions()
	return l.rollback.knownErr(current, rolledBackFrom)
}

// wrapStateError returns the error for a command when the state is not known to be whole. The command can be
// repeated unless the host was put back.
func wrapStateError(err error) error {
	if errors.Is(err, replog.ErrHostRestored) {
		return &replog.RefusedError{Cause: err}
	}
	return replog.WrapNotAppended(err)
}

// StateErr says why the missing part of the state does not arrive by itself, or nil.
func (l *Log) StateErr() error {
	if l.host() == nil {
		return ErrNotAttached
	}
	if err := l.HostRestoredErr(); err != nil {
		return err
	}
	return CheckFirstEntries(l.config.Replica)
}

// AppliedIndex implements replog.Log: the host's own entries do not count.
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
			return fmt.Errorf("node: wait for entry %d of the host's log, at %d: %w", index, l.AppliedIndex(), context.Cause(ctx))
		}
	}
}

// SyncAppliedIndex implements replog.Log.
func (l *Log) SyncAppliedIndex(index uint64) error {
	if applied := l.AppliedIndex(); applied < index {
		return fmt.Errorf("node: mark entry %d: only %d are applied", index, applied)
	}
	return l.config.AppliedFile.Sync()
}

// LastIndexAtOpen implements replog.Log.
func (l *Log) LastIndexAtOpen() uint64 {
	_, opened := l.config.Replica.attached()
	return opened
}

// LastContact implements replog.Log. A host does not say when it last heard from a leader. So the
// contact counts as current until the host's log has given the leader up.
func (l *Log) LastContact() time.Time {
	return l.LeaderLastSeen()
}

// CurrentAsOf implements replog.Log.
func (l *Log) CurrentAsOf() time.Time { return l.LastContact() }

// DiskErr implements replog.Log. The host looks after its own disk.
func (l *Log) DiskErr() error { return nil }

// SnapshotWriteErr implements replog.Log, likewise.
func (l *Log) SnapshotWriteErr() error { return nil }

// Stats implements replog.Log.
func (l *Log) Stats() replog.Stats {
	stats := replog.Stats{State: "detached", AppliedIndex: l.AppliedIndex(), CommitIndex: l.AppliedIndex(), SnapshotRestores: l.config.Replica.restores.Load()}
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

// TakeSnapshot makes the host write a snapshot now, if its log is a Raft group's.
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

// fail stops the node. l is nil if no node is open.
func (l *Log) fail(cause error) {
	if l != nil && l.setErr(cause) {
		go l.config.Fatal(cause)
	}
}

// Close implements replog.Log. The host's log and the replica go on. The host may shut its Raft
// down next, which forgets the requests in its queue. So Close waits for their answers.
func (l *Log) Close(ctx context.Context) error {
	l.setErr(replog.ErrClosed)
	l.config.Replica.clearWatcher(l)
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

// closeTimeout is the time that a host's log has to answer a node that closes.
const closeTimeout = 2 * time.Second
