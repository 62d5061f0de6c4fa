// Package etcdraft lets embedded nodes store their state in a program's go.etcd.io/raft/v3 log. It is for
// databases and other programs built on that library; for hashicorp/raft, see package node/raftfsm. Its
// API is stable.
//
// The program goes on driving its [raft.Node] itself. It uses a [Log] in place of that Node, and
// tells it two things: each Ready, and what was applied.
//
//	log, err := etcdraft.New(raft.StartNode(config, peers), config, etcdraft.Options{...})
//	replica.Attach(log)
//	for {
//		select {
//		case <-ticker.C:
//			log.Tick()
//		case ready := <-log.Ready():
//			log.Observe(ready)
//			// Save, send and apply what is ready. For each committed entry:
//			//	result := replica.Apply(index, entry), if it is the custodians'
//			//	log.Applied(index, entry, result)
//			log.Advance()
//		}
//	}
//
// The command notary is a whole program. The module works with versions 3.6 and 3.7 of raft.
package etcdraft

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keycustodian/keycustodian/node"
)

// Options say how the custodians use the log. They mean the same as [node.RaftOptions].
type Options struct {
	// Tag marks an entry as one for the custodians, so that the program's state machine can tell
	// it from its own. Nil leaves entries as they are.
	Tag func(entry []byte) []byte
	// Name returns the Config.Name of the custodian that runs with a member; nil: the member's ID
	// in decimal digits. It must never change: a custodian whose name no member has is removed
	// from its cluster after Config.RemoveAfter. For a member that it does not know it returns
	// "", and then no custodian is removed. It is called from several goroutines.
	Name func(id uint64) string
}

// Log is a program's raft.Node, and the [node.HostLog] of its custodians. The program calls all
// methods of the Node on the Log.
type Log struct {
	raft.Node
	id           uint64
	options      Options
	timeoutTicks int // ticks after which a leader that sends nothing is lost

	mu          sync.Mutex
	changed     chan struct{} // closed at the next change of the leader or the members
	state       raft.SoftState
	silentTicks int         // ticks since this member last answered its leader
	lead        *leadership // nil unless this member leads
	transfer    *transfer   // the last one; nil if there is a new leader since
	lastIndex   uint64      // index of the last entry
	applied     uint64
}

var _ node.HostLog = (*Log)(nil)

// New returns the Log of a Node that was started with this configuration. It must exist before the
// program handles the first Ready.
func New(n raft.Node, config *raft.Config, options Options) (*Log, error) {
	switch {
	case !config.CheckQuorum:
		return nil, errors.New("etcdraft: raft.Config.CheckQuorum is off: set it, or a leader without a majority goes on leading for ever")
	case config.ReadOnlyOption != raft.ReadOnlySafe:
		return nil, errors.New("etcdraft: raft.Config.ReadOnlyOption is not ReadOnlySafe: set it, or what the custodians read depends on clocks")
	}
	last, err := config.Storage.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("etcdraft: the last index in raft.Config.Storage: %w", err)
	}
	if options.Tag == nil {
		options.Tag = func(entry []byte) []byte { return entry }
	}
	if options.Name == nil {
		options.Name = func(id uint64) string { return strconv.FormatUint(id, 10) }
	}
	return &Log{Node: n, id: config.ID, options: options, timeoutTicks: 2 * config.ElectionTick, lastIndex: last, changed: make(chan struct{})}, nil
}

// Observe takes note of what is ready. Call it with each Ready, before you save or send anything
// of it.
func (l *Log) Observe(ready raft.Ready) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !raft.IsEmptySnap(ready.Snapshot) {
		l.lastIndex = deref[uint64](ready.Snapshot.Metadata.Index)
		l.notifyLocked()
	}
	if n := len(ready.Entries); n > 0 {
		l.lastIndex = deref[uint64](ready.Entries[n-1].Index)
	}
	for i := range ready.Messages {
		switch deref[raftpb.MessageType](ready.Messages[i].Type) {
		case raftpb.MsgAppResp, raftpb.MsgHeartbeatResp: // only a leader gets these
			l.recordLeaderContactLocked()
		}
	}
	if ready.SoftState != nil {
		l.setStateLocked(*ready.SoftState)
	}
	if l.lead != nil {
		l.lead.confirmReads(ready.ReadStates)
		l.lead.completeReads(l.applied)
	}
}

// Applied takes note of an applied entry. For an entry of the custodians, entry is what
// [node.Replica].Apply was given, and result what it returned; for others both are nil. Call it for
// every entry, also those without data and changes of the configuration.
func (l *Log) Applied(index uint64, entry []byte, result any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.applied = index
	if l.lead != nil {
		l.lead.completeAppends(index, entry, result)
		l.lead.completeReads(index)
	}
}

// ApplyConfChange implements raft.Node.
func (l *Log) ApplyConfChange(change raftpb.ConfChangeI) *raftpb.ConfState {
	state := l.Node.ApplyConfChange(change)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lead != nil && state != nil {
		l.lead.readsUnsafe = len(state.Voters) == 1 && len(state.VotersOutgoing) == 0 && state.Voters[0] != l.id
	}
	l.notifyLocked()
	return state
}

// Tick implements raft.Node. A member that cannot be elected, a learner for example, does not
// notice by itself that it has lost its leader.
func (l *Log) Tick() {
	l.Node.Tick()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.transfer != nil {
		l.transfer.tick(l.timeoutTicks)
	}
	if l.lead != nil {
		return
	}
	if l.silentTicks++; l.silentTicks == l.timeoutTicks {
		l.notifyLocked()
	}
}

// Stop implements raft.Node. Requests of the custodians that are in progress end.
func (l *Log) Stop() {
	l.Node.Stop()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.setStateLocked(raft.SoftState{})
	if l.transfer != nil {
		l.transfer.finish(raft.ErrStopped)
	}
}

// Leader implements node.HostLog.
func (l *Log) Leader() string {
	l.mu.Lock()
	leader := l.state.Lead
	if l.silentTicks >= l.timeoutTicks {
		leader = raft.None
	}
	l.mu.Unlock()
	if leader == raft.None {
		return ""
	}
	return l.options.Name(leader)
}

// Members implements node.HostLog. During a change by joint consensus it returns the members of
// both configurations.
func (l *Log) Members() []node.HostMember {
	config := l.Status().Config
	voters := config.Voters.IDs()
	if len(voters) == 0 {
		return []node.HostMember{{}} // not known yet, or the Node was stopped
	}
	var members []node.HostMember
	for _, id := range slices.Sorted(maps.Keys(voters)) {
		members = append(members, node.HostMember{Name: l.options.Name(id), Voter: true})
	}
	for _, id := range slices.Sorted(maps.Keys(config.Learners)) {
		members = append(members, node.HostMember{Name: l.options.Name(id)})
	}
	return members
}

// Changed implements node.HostLog.
func (l *Log) Changed() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.changed
}

// LastIndex implements node.HostLog.
func (l *Log) LastIndex() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lastIndex
}

// setStateLocked takes note of who leads. The caller holds mu. Between two times in which this member leads,
// raft always reports a state in which it does not: its vote for itself has to be saved first.
func (l *Log) setStateLocked(state raft.SoftState) {
	if l.lead != nil {
		l.lead.cancel()
		l.lead = nil
	}
	if state.RaftState == raft.StateLeader {
		l.lead = newLeadership(l.lastIndex)
	}
	if l.transfer != nil && l.transfer.finishIfElected(state.Lead) {
		l.transfer = nil
	}
	l.state, l.silentTicks = state, 0
	l.notifyLocked()
}

// recordLeaderContactLocked takes note of a message from the leader. The caller holds mu.
func (l *Log) recordLeaderContactLocked() {
	if l.silentTicks >= l.timeoutTicks {
		l.notifyLocked()
	}
	l.silentTicks = 0
}

// notifyLocked reports a change. The caller holds mu.
func (l *Log) notifyLocked() {
	close(l.changed)
	l.changed = make(chan struct{})
}

// deref returns what v is or points to: the fields of messages are values in version 3.6 of raft, and
// pointers in version 3.7.
func deref[T any](v any) T {
	if p, ok := v.(*T); ok && p != nil {
		return *p
	}
	plain, _ := v.(T)
	return plain
}
