package recovery

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// A Survivor reports what a running or held member has stored, as evidence for a restore. It requires no quorum, and
// modifies nothing. It is safe for concurrent use.
type Survivor struct {
	Node    *local.Node
	Members *members.Manager
	Rules   *approval.PinnedRules
	Shares  *share.Store

	LogDir       string               // directory of the Raft stores; empty if they are in memory
	MemoryStores *replog.MemoryStores // the Raft stores, if LogDir is empty
	HostReplica  *hostlog.Replica     // nil unless the node uses a host program's log

	mu      sync.Mutex   // guards heldLog, and serialises the replays of a held node's log
	heldLog *ReplayedLog // caches the state of a held node, whose log does not change
}

// A ReplayedLog is the result of applying a node's whole log. The node's own state is not enough, because a follower
// may have acknowledged an entry without learning that it was committed.
type ReplayedLog struct {
	api.EvidenceLog
	State *fsm.View // empty unless HasState is true

	node   *local.Node
	signer *local.NodeKey // the key with which State lists the node
}

// WriteBackup writes r.State as a signed backup, which is dated at its last command. r.HasState must be true.
func (r *ReplayedLog) WriteBackup(w io.Writer) error {
	return r.State.WriteBackup(w, r.node.ID(), r.signer.Signer, r.State.Time())
}

// Evidence returns the evidence, apart from the fields for the backup, the operators and the device.
func (s *Survivor) Evidence() (api.Evidence, error) {
	n := s.Node
	recorded := s.recordedPosition() // before the replay, or a node with a leader could seem to have lost entries
	memberList := s.Members.Directory.SavedMemberList()
	log, err := s.ReplayLog()
	if err != nil {
		return api.Evidence{}, err
	}
	evidence := api.Evidence{
		Cluster: n.Identity().Cluster.String(), Node: n.ID().String(), Public: n.CurrentKey().SPKI,
		Held: n.HeldErr() != nil, Fenced: n.FencedErr() != nil, Log: log.EvidenceLog, Recorded: recorded,
	}
	_, evidence.HasLeader = n.Leader()
	if later, err := readSignedChanges(n); err != nil {
		evidence.LaterError = api.Plain(err.Error())
	} else if evidence.Later, err = later.Encode(); err != nil {
		return api.Evidence{}, err
	}
	// The operators' programs report a record that is missing or damaged.
	evidence.KnownClients, _ = n.Files().Read(knownClientsFile)
	evidence.KnownDevices, _ = n.Files().Read(knownDevicesFile)
	if evidence.KnownRemovals, err = readKnownRemovals(n); err != nil {
		evidence.KnownRemovalsError = api.Plain(err.Error())
	}
	if memberList != nil {
		evidence.MembersIndex = memberList.Index
		for _, m := range memberList.Members {
			evidence.Members = append(evidence.Members, m.Node.String())
		}
	}
	if evidence.Rules, err = s.Rules.EncodeMissingChains(log.State); err != nil {
		return api.Evidence{}, err
	}
	evidence.Sharings, err = s.Shares.Evidence()
	return evidence, err
}

// forgedThreshold is the lowest log index that is regarded as forged. No log grows that far in normal operation, but a
// malicious leader can make its followers store such a value.
const forgedThreshold = 1 << 62

// recordedPosition returns the furthest position in the files outside the log, ignoring forged values.
func (s *Survivor) recordedPosition() (recorded api.EvidencePosition) {
	applied, err := s.offlineLog().ReadAppliedIndex()
	if err != nil {
		recorded.Error = api.Plain(err.Error())
	}
	s.mu.Lock() // the replay for a concurrent request may be creating the stores
	if s.MemoryStores != nil && s.MemoryStores.Mark != nil {
		applied = s.MemoryStores.Mark.Latest()
	}
	s.mu.Unlock()
	var beforeRollback *fsm.View
	if log, hosted := s.Node.HostLog(); hosted {
		beforeRollback, applied = log.Rollback()
		recorded.Error = ""
	}
	if applied.Incarnation < fsm.MaxIncarnation {
		recorded.Incarnation = applied.Incarnation
	}
	raiseIndex := func(index uint64, source string) {
		if index > recorded.Index && index < forgedThreshold {
			recorded.Index, recorded.Source = index, source
		}
	}
	raiseIndex(applied.Index, "this node has applied")
	if beforeRollback != nil {
		return recorded // the other files may describe what was appended after the rollback
	}
	if memberList := s.Members.Directory.StartupList.Load(); memberList != nil {
		raiseIndex(memberList.Index, "this node's member list was saved at")
	}
	for id, index := range s.Members.PeerIndexes.All() {
		raiseIndex(index, "member "+id+" is known to have had")
	}
	return recorded
}

// offlineLog returns a handle for the node's Raft stores. It does not open them.
func (s *Survivor) offlineLog() *replog.OfflineLog {
	return &replog.OfflineLog{
		ID:        s.Node.ID().String(),
		ClusterID: s.Node.Identity().Cluster.String(),
		Dir:       s.LogDir,
		Memory:    s.MemoryStores,
		Logger:    s.Node.Logger(),
	}
}

// ReplayLog applies the node's whole log to a copy of its state. It fails if the node is still starting. A log
// that is missing or cannot be replayed is reported in the result instead.
func (s *Survivor) ReplayLog() (*ReplayedLog, error) {
	if s.Node.HeldErr() != nil {
		return s.replayHeldLog(), nil
	}
	m, err := s.Node.Membership()
	if err != nil {
		return nil, err
	}
	log, hasOwnRaft := m.Log.(*replog.Raft)
	if !hasOwnRaft {
		return s.describeHostLog(m.Log.(*hostlog.Log)), nil
	}
	stats := log.Stats()
	machine := &tolerantMachine{State: &state.State{Machine: m.State.Fork()}}
	if err := log.ReplayUnapplied(machine, stats); err != nil {
		return nil, &api.Error{Code: api.CodeUnavailable, Message: err.Error(),
			Hint: "if this persists, stop the node, hold it, and start it again"}
	}
	return s.describeReplay(machine, replog.LogEnd{Term: stats.LastTerm, Index: stats.LastIndex}, stats.Term), nil
}

func (s *Survivor) replayHeldLog() *ReplayedLog {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.heldLog != nil {
		return s.heldLog
	}
	machine := &tolerantMachine{State: state.New(s.Node.Identity().Cluster)}
	end, currentTerm, err := s.offlineLog().Replay(machine, func(raft.Configuration) {})
	if err != nil { // not cached, since the cause may be temporary
		return &ReplayedLog{Error: api.Plain(err.Error()), State: fsm.New().State()}
	}
	s.heldLog = s.describeReplay(machine, end, currentTerm)
	return s.heldLog
}

// describeReplay returns the result of replaying a log up to end.
func (s *Survivor) describeReplay(machine *tolerantMachine, end replog.LogEnd, currentTerm uint64) *ReplayedLog {
	r := &ReplayedLog{
		Term: end.Term, Index: end.Index, CurrentTerm: currentTerm, State: fsm.New().State(), node: s.Node,
	}
	view := machine.Machine.State()
	var err error
	if r.signer, err = listedKey(s.Node.Identity(), view); err == nil {
		r.State, r.HasState, r.ReplayedTo = view, true, end.Index
	}
	if r.HasState && machine.err != nil {
		r.ReplayedTo = machine.failedIndex - 1
	}
	if err := errors.Join(machine.err, err); err != nil {
		r.Error = api.OneLine(api.Plain(err.Error()))
	}
	return r
}

// listedKey returns the key with which view lists the node. During a rotation, that need not be its current key.
func listedKey(identity local.Identity, view *fsm.View) (*local.NodeKey, error) {
	if self, isMember := view.Member(identity.Node); isMember {
		for _, key := range []*local.NodeKey{identity.Key, identity.NextKey, identity.PreviousKey} {
			if key != nil && key.Fingerprint == self.Fingerprint {
				return key, nil
			}
		}
	}
	return nil, errors.New("the state in the log does not list this node with any of its keys, so the node cannot sign it")
}

// A tolerantMachine is a [replog.Machine] that survives an entry which would stop or crash a node. It ignores that
// entry and all later ones, so that the replay still yields the preceding state and the end of the log.
type tolerantMachine struct {
	*state.State
	failedIndex uint64
	err         error // why the entry at failedIndex was not applied; nil if all were
}

// Apply implements [replog.Machine], and never fails.
func (m *tolerantMachine) Apply(index uint64, command []byte) (any, error) {
	if m.err != nil {
		return nil, nil
	}
	if err := catchPanic(func() error { return m.Machine.Apply(index, command).Fatal }); err != nil {
		m.failedIndex, m.err = index, fmt.Errorf("log entry %d cannot be applied: %w", index, err)
	}
	return nil, nil
}

// Restore implements [replog.Machine].
func (m *tolerantMachine) Restore(snapshot io.Reader) error {
	return catchPanic(func() error { return m.State.Restore(snapshot) })
}

// catchPanic calls f, and returns its error, or one that describes its panic.
func catchPanic(f func() error) (err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
		}
	}()
	return f()
}
