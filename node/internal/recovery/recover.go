package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	// peerQueryTimeout is how long another member may take to answer a recovery.
	peerQueryTimeout = 5 * time.Second
)

// RecoverOptions say what to go on without.
type RecoverOptions struct {
	Lost       []string // members, by name or ID, that never come back
	Reason     string   // for the audit record
	AcceptLoss bool     // also if a lost member is known to have had entries that no survivor has
}

// PlanRecovery makes a plan, for operators to sign, to go on without members that are lost.
// Every other member must answer, and no lost one may. The survivors must be too few to go on
// without a recovery. If one of them has come further than this node, the recovery must be made
// there.
func (s *StoppedNode) PlanRecovery(ctx context.Context, options RecoverOptions) (*Plan, error) {
	r, err := s.replayLog()
	if err != nil {
		return nil, err
	}
	view := r.state.State()
	cluster, _ := view.Cluster() // replay has seen it
	statement := &fsm.RecoverStatement{Cluster: cluster.ID, Incarnation: cluster.Incarnation + 1, Node: s.Node.ID(), Reason: options.Reason,
		State: view.Digest(), Time: s.Node.Now().UnixMilli()}
	removed := r.removedVoters()
	var lostRemoved []dkek.NodeID // the statement cannot name them, since the state has removed them
	for _, name := range options.Lost {
		if i := slices.IndexFunc(removed, func(m *fsm.Member) bool { return m.Name == name || strings.EqualFold(m.ID.String(), name) }); i >= 0 {
			lostRemoved = append(lostRemoved, removed[i].ID)
			removed = slices.Delete(removed, i, i+1) // if the name is given again, it means a member that has it now
			continue
		}
		m, err := local.FindMemberExact(view, name)
		if err != nil {
			return nil, fmt.Errorf("node: recover: %w", err)
		}
		if m.ID == s.Node.ID() || slices.Contains(statement.Lost, m.ID) {
			return nil, fmt.Errorf("node: recover: %s is this node, or named twice", m.Name)
		}
		statement.Lost = append(statement.Lost, m.ID)
	}
	found, err := s.surveyAndCheckMembers(ctx, r, slices.Concat(statement.Lost, lostRemoved))
	if err != nil {
		return nil, err
	}
	if m := found.silentRemovedVoter; m != nil {
		return nil, fmt.Errorf("node: recover: nothing was changed: %s does not answer at %s, and may have later entries, because this node's "+
			"log ends before its removal was complete: start it if it can still run, or name it as lost", m.Name, m.Addr)
	}
	ahead := s.membersAheadNotes(r)
	if len(ahead) > 0 && !options.AcceptLoss {
		return nil, fmt.Errorf("node: recover: nothing was changed: %s: bring one of those back, or go on and lose these entries: --accept-loss",
			strings.Join(ahead, "; "))
	}
	statement.Index, statement.Term = found.highestEnd.Index+1, max(r.highestTerm, found.highestEnd.Term)+1
	found.notes = append(found.notes, restartDeletionWaits(view, statement)...)
	found.notes = append(found.notes, destroyedVersionNotes(view, false)...)
	notes := append(ahead, currentHoldersNote(view, statement.Lost))
	if former, _ := view.FormerSharing(); view.NeedsFormer() {
		notes = append(notes, formerHoldersWarning(view, &former.Plan, statement.Lost, "Bring back a holder of it first, if you can")...)
	}
	return newPlan(statement, append(found.notes, notes...))
}

// Recover carries out a plan that enough operators have signed, by this node's own pins. The
// cluster begins a new incarnation with this node's state, without the lost members. Start the
// node afterwards. The former log is kept next to the new one. It is no error if the recovery
// was carried out already.
func (s *StoppedNode) Recover(ctx context.Context, plan *Plan, approvals []fsm.Approval) error {
	statement, err := fsm.VerifyRecoverStatement(s.PinnedOperators.Current(), plan.Statement, approvals)
	if err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	if statement.Restore != nil {
		return errors.New("node: recover: the plan is to restore a backup: nodectl cluster restore")
	}
	if statement.Node != s.Node.ID() {
		return fmt.Errorf("node: recover: the plan is for node %v, and this is node %v", statement.Node, s.Node.ID())
	}
	r, err := s.replayLog()
	if err != nil {
		return err
	}
	if r.state.Incarnation() == statement.Incarnation && r.end.Index >= statement.Index {
		return nil
	}
	if r.state.State().Digest() != statement.State {
		return errors.New("node: recover: this node's state is not the one that the plan was made of: make a new plan")
	}
	if err := checkDeletionWaitLeft(s.Node, statement); err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	found, err := s.surveyAndCheckMembers(ctx, r, statement.Lost)
	if err != nil {
		return err
	}
	if statement.Index <= found.highestEnd.Index || statement.Term <= found.highestEnd.Term {
		return errors.New("node: recover: a survivor has written to its log since the plan was made: make a new plan")
	}
	before := members.MemberListOf(r.state.State()).Members
	err = s.applyRecoverCommand(r.state.Machine, statement, &fsm.Recover{Statement: plan.Statement, Approvals: approvals})
	if err == nil { // first: once the log is replaced, a repeated call does nothing
		err = s.writeRecoveryRecord(before, r.state.State(), statement)
	}
	if err == nil {
		err = s.prepareFencing(notice{plan.Statement, approvals})
	}
	if err == nil {
		err = s.replaceLog(r.state.State(), statement)
	}
	if err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	return nil
}

// memberSurvey are what the other members answered.
type memberSurvey struct {
	highestEnd         replog.LogEnd // the highest term and the highest index, perhaps of two members
	notes              []string
	silentRemovedVoter *fsm.Member // a removed voter that does not answer, and is not among the lost ones
}

// surveyAndCheckMembers asks every other member, and returns an error if a recovery would be wrong.
func (s *StoppedNode) surveyAndCheckMembers(ctx context.Context, r *replayResult, lost []dkek.NodeID) (*memberSurvey, error) {
	if err := s.startTransport(r.state); err != nil {
		return nil, err
	}
	found := &memberSurvey{highestEnd: replog.LogEnd{Term: max(r.highestTerm, r.end.Term), Index: r.end.Index}}
	voters, left := 0, 0
	removed := r.removedVoters()
	s.Members.Directory.RemovedVoters.Store(&removed)
	for _, m := range slices.Concat(local.SortedMembers(r.state.State()), removed) {
		if r.isVoter(m) {
			voters++
		}
		end, err := r.end, error(nil)
		if m.ID != s.Node.ID() {
			end, err = queryLogEnd(ctx, s.Node, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr})
		}
		switch isLost := slices.Contains(lost, m.ID); {
		case isLost && (err == nil || isFromRunningPeer(err)):
			return nil, fmt.Errorf("node: recover: nothing was changed: %s answers at %s: it is not lost", m.Name, m.Addr)
		case isLost:
			found.notes = append(found.notes, m.Name+" is lost, and removed for ever, with its share")
			continue
		case err != nil && !isFromRunningPeer(err) && slices.Contains(removed, m):
			found.silentRemovedVoter = m
			continue
		case err != nil:
			return nil, fmt.Errorf("node: recover: nothing was changed: %s does not answer at %s: "+
				"start it, and give it its seal secret, or name it as lost: %w", m.Name, m.Addr, err)
		case r.end.Before(end):
			return nil, fmt.Errorf("node: recover: nothing was changed: "+
				"%s has come further (term %d, index %d) than this node (term %d, index %d): recover there",
				m.Name, end.Term, end.Index, r.end.Term, r.end.Index)
		}
		fate := "goes on"
		if slices.Contains(removed, m) {
			fate = "is removed, as was requested earlier"
		}
		found.notes = append(found.notes, fmt.Sprintf("%s %s; its log ends at term %d, index %d", m.Name, fate, end.Term, end.Index))
		found.highestEnd = replog.LogEnd{Term: max(found.highestEnd.Term, end.Term), Index: max(found.highestEnd.Index, end.Index)}
		if r.isVoter(m) {
			left++
		}
	}
	if left > voters/2 {
		return nil, fmt.Errorf("node: recover: nothing was changed: %d of %d voters are left, which is a majority: "+
			"start this node, the cluster goes on by itself", left, voters)
	}
	return found, nil
}

func queryLogEnd(ctx context.Context, n *local.Node, peer transport.Peer) (replog.LogEnd, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(peerQueryTimeout))
	defer cancel()
	var end replog.LogEnd
	err := n.CallPeer(ctx, peer, members.MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// isFromRunningPeer tells whether an error is the answer of a node that runs.
func isFromRunningPeer(err error) bool {
	var said *local.PeerError
	var refused *fsm.Error
	return errors.As(err, &said) || errors.As(err, &refused) || errors.Is(err, transport.ErrNotAdmitted)
}

// membersAheadNotes names the members that are known to have had entries which this node lacks: a
// recovery loses these entries.
func (s *StoppedNode) membersAheadNotes(r *replayResult) []string {
	var ahead []string
	for _, m := range slices.Concat(local.SortedMembers(r.state.State()), r.removedVoters()) {
		if known := s.Members.PeerIndexes.Get(m.ID); known > r.end.Index {
			ahead = append(ahead, fmt.Sprintf("%s had entry %d, and this node's log ends at %d", m.Name, known, r.end.Index))
		}
	}
	return ahead
}

// currentHoldersNote says what becomes of the DKEK without the lost members.
func currentHoldersNote(view *fsm.View, lost []dkek.NodeID) string {
	if proven, ok := view.ProvenSharing(); ok {
		return remainingHoldersNote(view, &proven.Plan, lost)
	}
	return remainingHoldersNote(view, nil, lost)
}

// remainingHoldersNote says which holders of a sharing are left. One that has reported its share as lost does not count.
func remainingHoldersNote(view *fsm.View, plan *dkek.Plan, lost []dkek.NodeID) string {
	if plan == nil {
		return "there is no DKEK yet"
	}
	facts := survey.Stored(view)
	if facts.Present = survey.Shares(view, plan); plan.Former != nil { // the plan of a restore may be later than its state
		facts.Former.KCV = plan.Former.KCV
	}
	facts = facts.Without(lost...)
	left := facts.Present.Holders(safety.Good)
	if !facts.Present.Usable() {
		return fmt.Sprintf("%d of the holders of epoch %d are left (%s) and %d are needed: no device can be filled any more; %s",
			len(left), plan.Epoch, strings.Join(left, ", "), plan.Threshold, facts.Advice())
	}
	return fmt.Sprintf("%d holders of epoch %d are left (%s), %d are needed: devices can be filled; reshare soon",
		len(left), plan.Epoch, strings.Join(left, ", "), plan.Threshold)
}
