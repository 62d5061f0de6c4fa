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
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/transport"
)

// This file implements the recovery of a cluster that has permanently lost its quorum.
//
// One surviving node is stopped. It makes a recovery [Plan] from its own Raft log, the operators sign the
// plan's statement, and the node replaces its log with a snapshot from which the lost members are removed.
// The other survivors keep running, and receive that snapshot through Raft once the node has been started again.
//
// A plan has two main parts. The statement specifies the recovery, and is the only part that is signed. The
// notes are sentences that tell the operators about the consequences before they sign.
//
// A member is removed in two steps: first from the replicated state, and then from Raft's configuration. If
// this node's log ends between the two for a voter, that member is called a removed voter. Raft still counts
// it towards the quorum, and it may have entries that this node does not have, so it is queried too.

// peerQueryTimeout limits the wait for another member's response to a query.
const peerQueryTimeout = 5 * time.Second

// RecoverOptions are the options of [StoppedNode.PlanRecovery].
type RecoverOptions struct {
	Lost   []string // names or IDs of the members that are permanently lost
	Reason string   // explanation for the audit record

	// AcceptLoss permits a recovery even if another member is known to have had committed log entries
	// that this node does not have. Those entries are discarded.
	AcceptLoss bool
}

// PlanRecovery returns an unsigned plan for continuing without the members in options.Lost. It does
// not modify the log.
//
// It queries the other members, and fails in any of these cases:
//
//   - A lost member responds, or a member that is not declared lost does not.
//   - A survivor's log is ahead of this node's. The recovery must then be done on that survivor.
//   - The survivors are a majority of the voters, and so need no recovery.
//   - Committed entries are known to be missing, and options.AcceptLoss is not set.
func (s *StoppedNode) PlanRecovery(ctx context.Context, options RecoverOptions) (*Plan, error) {
	replayed, err := s.replayLog()
	if err != nil {
		return nil, err
	}
	// A backup may show that the operators or the policy were changed while this node was behind.
	later := &fsm.SignedChanges{}
	updated := s.withLaterOperators(ctx, &fsm.Backup{Machine: replayed.state.Machine}, later, s.backupDirs())
	replayed.state.Machine = updated.Machine
	view := replayed.state.State()
	cluster, _ := view.Cluster() // replayLog has checked that it exists
	statement := &fsm.RecoverStatement{
		Cluster:     cluster.ID,
		Incarnation: cluster.Incarnation + 1,
		Node:        s.Node.ID(),
		Reason:      options.Reason,
		State:       view.Digest(),
		Time:        s.Node.Now().UnixMilli(),
	}

	lost, lostRemovedVoters, err := s.resolveLostMembers(replayed, options.Lost)
	if err != nil {
		return nil, err
	}
	statement.Lost = lost

	surveyed, err := s.surveyAndCheckMembers(ctx, replayed, slices.Concat(lost, lostRemovedVoters))
	if err != nil {
		return nil, err
	}
	if m := surveyed.silentRemovedVoter; m != nil {
		return nil, fmt.Errorf("node: recover: nothing was changed: %s does not respond at %s, "+
			"and may have newer log entries, because this node's log shows its removal as unfinished: "+
			"start that member if it can still run. Otherwise specify it with --lost", m.Name, m.Addr)
	}
	aheadNotes := s.membersAheadNotes(replayed)
	if len(aheadNotes) > 0 && !options.AcceptLoss {
		return nil, fmt.Errorf("node: recover: nothing was changed: %s: "+
			"bring one of those members back, or pass --accept-loss to continue and lose the newer entries",
			strings.Join(aheadNotes, "; "))
	}

	// The new log begins beyond the log of every survivor, so that its snapshot replaces their logs entirely.
	statement.Index = surveyed.highestEnd.Index + 1
	statement.Term = max(replayed.highestTerm, surveyed.highestEnd.Term) + 1

	// A discarded entry may have cancelled the deletion of a key. The operators need time to cancel it
	// again, so this call sets statement.Wait, which postpones any pending deletions.
	waitNotes := restartDeletionWaits(view, statement)

	// List the destroyed key versions that devices may still hold. view is from the latest incarnation, so no
	// later restore can have put erased versions back into the devices. Only unconfirmed erasures are listed.
	destroyedNotes := destroyedVersionNotes(view, false /* hadLaterIncarnation */)
	notes := slices.Concat(surveyed.notes, waitNotes, destroyedNotes, aheadNotes, shareHolderNotes(view, lost))
	if len(later.Governs) > 0 {
		notes = append(notes, "a backup shows that this node has missed a change of the operators or the policy: "+
			describeKeptOperators(cluster.Operators))
	}
	plan, err := newPlanFor(view, statement, notes)
	if err != nil {
		return nil, err
	}
	adopted := adoption{name: "this node's state", view: view, statement: statement, backupDirs: s.backupDirs()}
	plan.addFindings(ctx, adopted, s.Node, s.PinnedOperators)
	err = plan.setSignedChanges(later)
	return plan, err
}

// shareHolderNotes returns notes on whether enough holders of shares remain without the lost members.
func shareHolderNotes(view *fsm.View, lost []dkek.NodeID) []string {
	notes := []string{currentHoldersNote(view, lost)}
	if view.NeedsFormer() { // a rekey is unfinished, and keys still depend on the former DKEK
		former, _ := view.FormerSharing()
		const advice = "If you can, first bring back a node that holds a share of the former DKEK"
		notes = append(notes, formerHoldersWarning(view, &former.Plan, lost, advice)...)
	}
	return notes
}

// resolveLostMembers returns the IDs of the members that have the given names or hexadecimal IDs.
//
// Removed voters are returned separately, in lostRemovedVoters. A statement cannot list them as lost,
// because the state has already removed them.
func (s *StoppedNode) resolveLostMembers(
	replayed *replayResult, names []string,
) (lost, lostRemovedVoters []dkek.NodeID, err error) {
	removedVoters := replayed.removedVoters()
	for _, name := range names {
		hasName := func(m *fsm.Member) bool { return m.Name == name || strings.EqualFold(m.ID.String(), name) }
		if i := slices.IndexFunc(removedVoters, hasName); i >= 0 {
			lostRemovedVoters = append(lostRemovedVoters, removedVoters[i].ID)
			// A current member may have reused the name. The operator can then specify the name twice.
			// Deleting the removed voter here makes the second occurrence match the current member.
			removedVoters = slices.Delete(removedVoters, i, i+1)
			continue
		}
		m, err := local.FindMemberExact(replayed.state.State(), name)
		if err != nil {
			return nil, nil, fmt.Errorf("node: recover: %w", err)
		}
		if m.ID == s.Node.ID() || slices.Contains(lost, m.ID) {
			return nil, nil, fmt.Errorf("node: recover: invalid --lost: %s is this node, or is specified twice: "+
				"list only other members, each once", m.Name)
		}
		lost = append(lost, m.ID)
	}
	return lost, lostRemovedVoters, nil
}

// Recover carries out a plan that [StoppedNode.PlanRecovery] made on this node. approvals must contain
// the signatures of enough of the operators that this node has pinned, or of those whom the plan's signed changes
// appoint in their place.
//
// Recover replaces the log with one that begins a new incarnation, with this node's state but without
// the lost members. The old log is preserved next to the new one. The caller should then start the
// node.
//
// If the log is already in the plan's incarnation, Recover changes nothing. It then returns nil, unless the
// audit records show that a different plan began that incarnation.
func (s *StoppedNode) Recover(ctx context.Context, plan *Plan, approvals []fsm.Approval) error {
	later, operators, err := plan.laterOperators(s.PinnedOperators.Current())
	if err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	statement, err := fsm.VerifyRecoverStatement(operators, plan.Statement, approvals)
	if err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	if statement.Restore != nil {
		return errors.New("node: recover: the plan is for restoring a backup: use nodectl cluster restore")
	}
	if statement.Node != s.Node.ID() {
		return fmt.Errorf("node: recover: the plan is for node %v, but this is node %v: "+
			"apply it on the node that created it",
			statement.Node, s.Node.ID())
	}

	replayed, err := s.replayLog()
	if err != nil {
		return err
	}
	if replayed.state.Incarnation() == statement.Incarnation && replayed.end.Index >= statement.Index {
		return checkSameRecovery(replayed.state.State(), statement) // the log has already been replaced
	}
	updated, _, err := (&fsm.Backup{Machine: replayed.state.Machine}).WithSignedChanges(later, s.Node.ID())
	if err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	replayed.state.Machine = updated.Machine
	if replayed.state.State().Digest() != statement.State {
		return errors.New("node: recover: this node's state has changed since the plan was created: create a new plan")
	}
	// Pending key deletions were postponed from the time of planning. Refuse a plan that has used up more than
	// half of that delay, since the operators still need time to cancel them.
	if err := checkDeletionWaitLeft(s.Node, statement); err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}

	// Collecting the signatures takes time, during which a lost member may have come back. The members are
	// therefore queried again.
	//
	// Two checks of PlanRecovery are not repeated: that no removed voter is silent, and that no committed
	// entries are missing. The operators can override both, by declaring the voter lost and with AcceptLoss.
	// The statement records neither override, so repeating the checks would refuse such a plan.
	//
	// As a result, a removed voter counts as a survivor if it responds now, and is ignored if it does not,
	// even if it has gained entries since the plan was made.
	surveyed, err := s.surveyAndCheckMembers(ctx, replayed, statement.Lost)
	if err != nil {
		return err
	}
	if statement.Index <= surveyed.highestEnd.Index || statement.Term <= surveyed.highestEnd.Term {
		return errors.New("node: recover: a surviving member has written to its Raft log since the plan was created: " +
			"create a new plan")
	}

	if err := s.writeRecoveredState(replayed.state, statement, notice{plan.Statement, approvals}); err != nil {
		return fmt.Errorf("node: recover: %w", err)
	}
	return nil
}

// checkSameRecovery returns an error if the audit records show that view's incarnation was begun by a
// recovery other than the one in statement.
//
// A recovery leaves an audit record with its statement's index and time. But the state evicts old records,
// so a missing record proves something only if an even older one is still there. If there is none,
// checkSameRecovery returns nil, so that repeating an old recovery is not an error.
func checkSameRecovery(view *fsm.View, statement *fsm.RecoverStatement) error {
	hasEarlierRecords := false
	for record := range view.Audit(0) { // all records that the state retains
		atStatement := record.Index == statement.Index && record.Time == statement.Time
		if record.Action == fsm.AuditActionRecover && atStatement {
			return nil
		}
		hasEarlierRecords = hasEarlierRecords || record.Index < statement.Index
	}
	if !hasEarlierRecords {
		return nil
	}
	return fmt.Errorf("node: recover: nothing was changed: another plan has already been applied on this node "+
		"(incarnation %d): start this node. If it needs another recovery, create a new plan", statement.Incarnation)
}

// writeRecoveredState applies a recovery to st, and makes the result the beginning of this node's log.
// statement is the decoded form of signed.Statement.
func (s *StoppedNode) writeRecoveredState(st *state.State, statement *fsm.RecoverStatement, signed notice) error {
	approved := st.State()
	previousMembers := members.MemberListOf(approved).Members
	command := &fsm.Recover{Statement: signed.Statement, Approvals: signed.Approvals}
	if err := s.applyRecoverCommand(st.Machine, statement, command); err != nil {
		return err
	}

	// Two files prepare the next start. With the recovery record, the node checks that the old cluster has not
	// continued in the meantime. With the signed notice, it fences any lost member that comes back.
	//
	// The log is replaced last. Once it has been replaced, a Recover that is repeated after a crash returns
	// early, and would never write these files.
	if err := s.writeRecoveryRecord(previousMembers, st.State(), statement); err != nil {
		return err
	}
	if err := s.prepareFencing(signed, approved); err != nil {
		return err
	}
	return s.replaceLog(st.State(), statement)
}

// A memberSurvey is the result of querying the members before a recovery.
type memberSurvey struct {
	// highestEnd holds the highest term and the highest index among the survivors, including this node.
	// The two values may come from different members. For this node, Raft's current term counts too.
	highestEnd replog.LogEnd

	// notes describe, for [Plan.Notes], what will become of each lost or surviving member.
	notes []string

	// silentRemovedVoter is a removed voter that neither responded nor was declared lost. It is nil if there
	// is none.
	silentRemovedVoter *fsm.Member
}

// surveyAndCheckMembers queries each of the other members for the end of its log. It returns an error
// if a lost member is running, if a survivor does not respond or is ahead of this node, or if the
// survivors are a majority of the voters. A removed voter that does not respond is not an error; see
// [memberSurvey.silentRemovedVoter].
func (s *StoppedNode) surveyAndCheckMembers(
	ctx context.Context, replayed *replayResult, lost []dkek.NodeID,
) (*memberSurvey, error) {
	if err := s.startTransport(replayed.state); err != nil {
		return nil, err
	}
	result := &memberSurvey{
		highestEnd: replog.LogEnd{Term: max(replayed.highestTerm, replayed.end.Term), Index: replayed.end.Index},
	}
	voters, survivingVoters := 0, 0
	removedVoters := replayed.removedVoters()
	// The transport would refuse to call a removed member, so register the removed voters as exceptions.
	s.Members.Directory.RemovedVoters.Store(&removedVoters)

	for _, m := range slices.Concat(local.SortedMembers(replayed.state.State()), removedVoters) {
		if replayed.isVoter(m) {
			voters++
		}
		end := replayed.end
		var err error
		if m.ID != s.Node.ID() {
			peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr}
			end, err = queryLogEnd(ctx, s.Node, peer)
		}

		isLost := slices.Contains(lost, m.ID)
		isRunning := err == nil || isFromRunningPeer(err)
		switch {
		case isLost && isRunning:
			return nil, fmt.Errorf("node: recover: nothing was changed: %s responds at %s, "+
				"so it cannot be declared lost: create a plan that does not list it in --lost",
				m.Name, m.Addr)
		case isLost:
			result.notes = append(result.notes, m.Name+" is lost, and will be removed permanently, with its share")
			continue
		case !isRunning && slices.Contains(removedVoters, m):
			result.silentRemovedVoter = m
			continue
		case err != nil:
			return nil, fmt.Errorf("node: recover: nothing was changed: %s does not respond at %s: "+
				"start it and enter its seal secret. If it is permanently lost, specify it with --lost: %w",
				m.Name, m.Addr, err)
		case replayed.end.Before(end):
			return nil, fmt.Errorf("node: recover: nothing was changed: "+
				"%s has a newer Raft log (term %d, index %d) than this node (term %d, index %d): "+
				"run the recovery on that member",
				m.Name, end.Term, end.Index, replayed.end.Term, replayed.end.Index)
		}

		// m is a survivor.
		outcome := "remains a member"
		if slices.Contains(removedVoters, m) {
			outcome = "will be removed, as was requested earlier"
		}
		result.notes = append(result.notes,
			fmt.Sprintf("%s %s; its log ends at term %d, index %d", m.Name, outcome, end.Term, end.Index))
		result.highestEnd = replog.LogEnd{
			Term:  max(result.highestEnd.Term, end.Term),
			Index: max(result.highestEnd.Index, end.Index),
		}
		if replayed.isVoter(m) {
			survivingVoters++
		}
	}

	if survivingVoters > voters/2 {
		return nil, fmt.Errorf("node: recover: nothing was changed: %d of %d voters are left, which is a quorum, "+
			"so no recovery is needed: start this node", survivingVoters, voters)
	}
	return result, nil
}

// queryLogEnd returns the term and index of the last entry in peer's log.
func queryLogEnd(ctx context.Context, n *local.Node, peer transport.Peer) (replog.LogEnd, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(peerQueryTimeout))
	defer cancel()
	var end replog.LogEnd
	err := n.CallPeer(ctx, peer, members.MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// queryLogEndOfNonMember is like [queryLogEnd] for a peer that the transport does not accept as a member.
// It uses a connection that carries only this query, so the peer gains no access to this node.
func queryLogEndOfNonMember(ctx context.Context, n *local.Node, peer transport.Peer) (replog.LogEnd, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(peerQueryTimeout))
	defer cancel()
	peer.Addr = local.NormaliseAddress(peer.Addr)
	var end replog.LogEnd
	err := local.CallWith(ctx, n.Server().Peers().CallRemoved, peer, members.MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// isFromRunningPeer reports whether err, the result of a call, shows that the peer is running: it
// either responded with an error, or proved its key and then did not admit this node.
func isFromRunningPeer(err error) bool {
	var peerErr *local.PeerError
	var fsmErr *fsm.Error
	return errors.As(err, &peerErr) || errors.As(err, &fsmErr) || errors.Is(err, transport.ErrNotAdmitted)
}

// membersAheadNotes returns a note for each member that, according to this node's records, had
// committed entries beyond the end of this node's log. A recovery discards those entries.
//
// The records are in PeerIndexes, a file outside the log. For each other member, it has the index of the
// highest committed entry that the member is known to have stored.
func (s *StoppedNode) membersAheadNotes(replayed *replayResult) []string {
	var notes []string
	for _, m := range slices.Concat(local.SortedMembers(replayed.state.State()), replayed.removedVoters()) {
		if index := s.Members.PeerIndexes.Get(m.ID); index > replayed.end.Index {
			notes = append(notes,
				fmt.Sprintf("%s had log entry %d, but this node's log ends at %d", m.Name, index, replayed.end.Index))
		}
	}
	return notes
}

// currentHoldersNote returns the [remainingHoldersNote] for the current sharing in view.
func currentHoldersNote(view *fsm.View, lost []dkek.NodeID) string {
	if current, ok := view.ProvenSharing(); ok {
		return remainingHoldersNote(view, &current.Plan, lost)
	}
	return remainingHoldersNote(view, nil /* no DKEK yet */, lost)
}

// remainingHoldersNote returns a note that names the holders of a sharing who remain without the lost
// members, and states whether they are enough to provision a device. A holder that is no longer a member,
// or has reported its share as lost, is not counted. dealingPlan describes the sharing, and is nil if there
// is no DKEK.
func remainingHoldersNote(view *fsm.View, dealingPlan *dkek.Plan, lost []dkek.NodeID) string {
	if dealingPlan == nil {
		return "there is no DKEK yet"
	}

	// facts summarises which shares and keys the cluster has, according to view. In a restore, view is the
	// backup's state, and dealingPlan may be from a later reshare or rekey. The shares of the current DKEK and
	// the check value of the former DKEK are therefore taken from dealingPlan. RecoveryAdvice uses the facts to
	// suggest what to do if too few holders remain.
	facts := survey.StoredFacts(view)
	facts.Current = survey.ShareFacts(view, dealingPlan)
	if dealingPlan.Former != nil {
		facts.Former.KCV = dealingPlan.Former.KCV
	}
	facts = facts.Without(lost...)

	holders := facts.Current.Holders(safety.ShareAvailable)
	if !facts.Current.Usable() { // fewer holders than the threshold
		advice := "do not wipe the devices; next, create shares with nodectl cluster change --escrow FILE or " +
			"--at NODE=COUNT. Without such files, migrate to a new cluster"
		if dealingPlan.Former != nil { // after a rekey, the remedy depends on which DKEK the files and keys have
			advice = "devices can no longer be provisioned; " + facts.RecoveryAdvice()
		}
		return fmt.Sprintf("only %d of the holders of DKEK shares (epoch %d) are left (%s), but %d are needed: %s",
			len(holders), dealingPlan.Epoch, strings.Join(holders, ", "), dealingPlan.Threshold, advice)
	}
	return fmt.Sprintf("%d holders of DKEK shares (epoch %d) are left (%s), and %d are needed: "+
		"devices can still be provisioned; run nodectl cluster change --reshare soon",
		len(holders), dealingPlan.Epoch, strings.Join(holders, ", "), dealingPlan.Threshold)
}
