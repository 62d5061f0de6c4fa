package hostlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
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
// had applied. The Log then refuses every command until a restore has started a new incarnation.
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
	previous      previousState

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
	return indexAtAttach + indexOffset(l.config.Replica.state.State())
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
	stats.State = "follower"
	stats.LastIndex = host.LastIndex() + indexOffset(l.config.Replica.state.State())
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
