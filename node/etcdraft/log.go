// Package etcdraft lets embedded nodes store their state in a program's go.etcd.io/raft/v3 log. It is for
// databases and other programs built on that library; for hashicorp/raft, see package node/raftfsm. Its
// API is stable.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// The host program continues to run its own Raft loop. It wraps its [raft.Node] in a [Log], and reports each Ready
// and each applied entry to that Log. To distinguish them from Raft's nodes, this package calls the embedded
// nodes custodians.
//
//	log, err := etcdraft.New(raft.StartNode(config, peers), config, etcdraft.Options{...})
//	replica.Attach(log)
//	for {
//		select {
//		case <-ticker.C:
//			log.Tick()
//		case ready := <-log.Ready():
//			log.Observe(ready)
//			// Persist, send and apply as usual. For each committed entry:
//			//	result := replica.Apply(index, entry) // only for the custodians' entries
//			//	log.Applied(index, entry, result)
//			log.Advance()
//		}
//	}
//
// The notary command is a complete example. The module works with versions 3.6 and 3.7 of raft. It is a separate
// module because programs that use hashicorp/raft do not need etcd's library.
//
// Set StepDownOnRemoval in the raft.Config. Otherwise a removed leader continues to lead, and if only one voter is
// left, the custodians cannot confirm their state and eventually refuse key operations. Also run
// [node.Node.HandOnLead]. The program still links hashicorp/raft, raft-boltdb and boltdb/bolt, because package node
// imports them.
//
// Log does not implement [node.HostTerm], because a ReadIndex does not wait for an entry that is in the leader's log
// but not yet committed. An idle custodian therefore confirms its state only once a minute by default. If it is
// partitioned, it may refuse key operations that much earlier than stale-for specifies.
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

// Options configures how the custodians use the log. The fields have the same meaning as in [node.RaftOptions].
type Options struct {
	// Tag marks an entry as belonging to the custodians, so that the program's state machine can distinguish it
	// from its own entries. If Tag is nil, entries are proposed unchanged.
	Tag func(entry []byte) []byte
	// Name maps a Raft member's ID to the [node.Config].Name of its custodian. If Name is nil, the name is the ID in
	// decimal. The mapping must never change, because a custodian whose name matches no member is removed from its
	// cluster after Config.RemoveAfter. For an unknown member, Name must return "", which suspends such removals.
	// Name must be safe for concurrent use.
	Name func(id uint64) string
}

// Log wraps a program's raft.Node and implements [node.HostLog] for its custodian. The program must call the Node's
// methods through the Log, which intercepts some of them.
//
// On the leader, the custodian appends entries with [Log.Append] and performs linearisable reads with [Log.Barrier].
// Raft reports the outcome of both only to the program's loop, so they remain pending until the loop passes that
// outcome to [Log.Observe] and [Log.Applied].
type Log struct {
	raft.Node
	id           uint64
	options      Options
	timeoutTicks int // two election timeouts, after which a silent leader counts as lost

	mu          sync.Mutex    // guards the fields below
	changed     chan struct{} // closed at the next change of the leader or the members
	state       raft.SoftState
	silentTicks int         // ticks since this member last responded to its leader
	leadership  *leadership // the pending appends and reads; nil unless this member is the leader
	transfer    *transfer   // the most recent leadership transfer; reset when a new leader is known
	lastIndex   uint64      // index of the last entry
	applied     uint64      // index of the last entry that was reported to Applied
}

var _ node.HostLog = (*Log)(nil)

// New wraps n, which must have been started with config. Call New before handling the first Ready. It returns an
// error unless config.CheckQuorum is set and config.ReadOnlyOption is ReadOnlySafe, the default.
func New(n raft.Node, config *raft.Config, options Options) (*Log, error) {
	switch {
	case !config.CheckQuorum:
		return nil, errors.New(
			"etcdraft: raft.Config.CheckQuorum must be set, so that a leader steps down when it loses its quorum")
	case config.ReadOnlyOption != raft.ReadOnlySafe:
		return nil, errors.New("etcdraft: raft.Config.ReadOnlyOption must be ReadOnlySafe, " +
			"so that consistent reads do not depend on clocks")
	}
	last, err := config.Storage.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("etcdraft: cannot read the last index from raft.Config.Storage: %w", err)
	}
	if options.Tag == nil {
		options.Tag = func(entry []byte) []byte { return entry }
	}
	if options.Name == nil {
		options.Name = func(id uint64) string { return strconv.FormatUint(id, 10) }
	}
	return &Log{Node: n, id: config.ID, options: options, timeoutTicks: 2 * config.ElectionTick,
		lastIndex: last, changed: make(chan struct{})}, nil
}

// Observe updates the Log's view of the leader, the last index and the confirmed reads. Call it with each Ready,
// before you persist or send any part of that Ready.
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
		case raftpb.MsgAppResp, raftpb.MsgHeartbeatResp: // this member is responding to a leader
			l.recordLeaderContactLocked()
		}
	}
	if ready.SoftState != nil {
		l.setStateLocked(*ready.SoftState)
	}
	if l.leadership != nil {
		l.leadership.confirmReads(ready.ReadStates)
		l.leadership.completeReads(l.applied)
	}
}

// Applied reports that the program has applied the entry at index. Call it for every entry, including empty entries
// and configuration changes. For a custodian's entry, pass the argument and the result of [node.Replica].Apply as
// entry and result. For any other entry, pass nil for both.
func (l *Log) Applied(index uint64, entry []byte, result any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.applied = index
	if l.leadership != nil {
		l.leadership.completeAppends(index, entry, result)
		l.leadership.completeReads(index)
	}
}

// ApplyConfChange implements raft.Node.
func (l *Log) ApplyConfChange(change raftpb.ConfChangeI) *raftpb.ConfState {
	state := l.Node.ApplyConfChange(change)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leadership != nil && state != nil {
		// With a single voter, Raft confirms reads without contacting any member. That is unsafe if the voter is
		// another member, as when this leader has been removed but has not stepped down.
		l.leadership.readsUnsafe = len(state.Voters) == 1 && len(state.VotersOutgoing) == 0 && state.Voters[0] != l.id
	}
	l.notifyLocked()
	return state
}

// Tick implements raft.Node. It also times out leadership transfers and detects a silent leader. Raft itself does not
// detect that on a member that cannot be elected, such as a learner.
func (l *Log) Tick() {
	l.Node.Tick()
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.transfer != nil {
		l.transfer.tick(l.timeoutTicks)
	}
	if l.leadership != nil {
		return
	}
	l.silentTicks++
	if l.silentTicks == l.timeoutTicks { // the result of Leader changes
		l.notifyLocked()
	}
}

// Stop implements raft.Node. It also fails the custodian's pending requests.
func (l *Log) Stop() {
	l.Node.Stop()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.setStateLocked(raft.SoftState{})
	if l.transfer != nil {
		l.transfer.finish(raft.ErrStopped)
	}
}

// Leader implements node.HostLog. It returns "" if no leader is known, or the leader has been silent for two
// election timeouts.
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
		// The configuration is not known yet, or the Node has stopped. An unnamed member prevents the removal of
		// custodians; see Options.Name.
		return []node.HostMember{{}}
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

// setStateLocked records a change of the leader or of this member's role. The caller must hold l.mu.
//
// Each period as leader gets a new l.leadership, so no pending request survives into a later period. Even if this
// member is re-elected at once, Raft reports a non-leader state in between, because the member must persist its vote
// for itself before it can win.
func (l *Log) setStateLocked(state raft.SoftState) {
	if l.leadership != nil {
		l.leadership.cancel()
		l.leadership = nil
	}
	if state.RaftState == raft.StateLeader {
		l.leadership = newLeadership(l.lastIndex)
	}
	if l.transfer != nil && state.Lead != raft.None {
		l.transfer.finishAfterElection(state.Lead)
		l.transfer = nil
	}
	l.state, l.silentTicks = state, 0
	l.notifyLocked()
}

// recordLeaderContactLocked records that a message from the leader has arrived. The caller must hold l.mu.
func (l *Log) recordLeaderContactLocked() {
	if l.silentTicks >= l.timeoutTicks {
		l.notifyLocked()
	}
	l.silentTicks = 0
}

// notifyLocked wakes the goroutines that are waiting on [Log.Changed]. The caller must hold l.mu.
func (l *Log) notifyLocked() {
	close(l.changed)
	l.changed = make(chan struct{})
}

// deref returns the value of v, which is a T or a *T, or zero for a nil pointer. Message fields are values in
// version 3.6 of raft, and pointers in version 3.7.
func deref[T any](v any) T {
	if p, ok := v.(*T); ok && p != nil {
		return *p
	}
	plain, _ := v.(T)
	return plain
}
