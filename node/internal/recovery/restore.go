package recovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/transport"
)

// restoreIndexGap is how many log indexes a restore leaves out. Marks lag by a second at most, and no
// log grows by so many entries in that time. So the new log begins above every entry that any
// member ever had. A member that keeps its former log then neither finds the others rolled
// back, nor has entries beyond the new beginning.
const restoreIndexGap = 1 << 16

// RestoreOptions say what to restore a cluster without.
type RestoreOptions struct {
	Lost        []string // members of the backup, by name or ID, that never come back
	Back        []string // members of the backup that were removed since, and are members again
	Reason      string   // for the audit record
	AcceptLoss  bool     // also if this node knows of log entries that the backup does not have
	Known       uint64   // a log entry that another member knows of
	ClientsBack []string // clients of the backup, by name, whose removal or narrowing is undone
}

// PlanRestore makes a plan, for operators to sign, to make a backup the cluster's state. It
// changes nothing. The backup must be of this cluster and of the operators that are pinned
// here, and have this node as a member under its present key. This node's share must be of a
// sharing that goes on. And no member may answer: a running cluster needs no restore.
//
// If this node knows of log entries that the backup lacks, AcceptLoss must be set. Another
// member may know of more entries. It then refuses the plan, and says what to give as Known for
// a new one.
func (s *StoppedNode) PlanRestore(ctx context.Context, b *fsm.Backup, options RestoreOptions) (*Plan, error) {
	plan, err := s.planRestore(ctx, b, options)
	if err != nil {
		return nil, fmt.Errorf("node: restore: %w", err)
	}
	return plan, nil
}

func (s *StoppedNode) planRestore(ctx context.Context, b *fsm.Backup, options RestoreOptions) (*Plan, error) {
	if err := s.checkSameCluster(b); err != nil {
		return nil, err
	}
	b, changes, err := s.applySignedChanges(b, nil, nil)
	if err != nil {
		return nil, err
	}
	clients, aboutClients, err := planClientChanges(s.Node, b.Machine.State(), options.ClientsBack)
	if err != nil {
		return nil, err
	}
	b, keptChanges := clients.applyClientChanges(b, s.Node.ID())
	view := b.Machine.State()
	if err := s.checkOperatorsAndNodeKey(b); err != nil {
		return nil, err
	}
	lost, err := resolveMemberIDs(view, options.Lost)
	if err != nil {
		return nil, err
	}
	back, err := resolveMemberIDs(view, options.Back)
	if err != nil {
		return nil, err
	}
	if slices.Contains(lost, s.Node.ID()) {
		return nil, errors.New("this node is not lost: it restores")
	}
	if err := s.checkMemberChangesDeclared(b, lost, back); err != nil {
		return nil, err
	}
	had, err := s.ReadLogProgress()
	if err != nil {
		return nil, err
	}
	had.raiseIndex(options.Known, "another member knows of")
	loses := had.entriesAfter(b)
	if loses > 0 && !options.AcceptLoss {
		return nil, fmt.Errorf("the backup is older than what this node knows of: it ends at entry %d, made %s, and %s: "+
			"take a newer backup, or go on at a node whose log is whole (nodectl cluster recover), or give up what was acknowledged since: --accept-loss",
			b.Index, formatUnixMilli(b.Time), had.describe())
	}
	shares, err := selectSharing(s.Node, view, nil)
	if err != nil {
		return nil, err
	}
	if err := s.checkOldClusterStopped(ctx, view, 0); err != nil {
		return nil, err
	}
	now := s.Node.Now().UnixMilli()
	statement := &fsm.RecoverStatement{
		Cluster: b.Cluster, Incarnation: max(b.Incarnation, had.incarnation) + 1, Node: s.Node.ID(), Lost: lost, Reason: options.Reason,
		State: view.Digest(), Index: max(b.Index, had.Index) + restoreIndexGap, Term: max(had.term, uint64(max(now, 0))) + 1, Time: now,
		Restore: &fsm.RestoreTerms{Backup: b.Hash, Loses: loses, Epoch: shares.highestEpoch, Back: back},
	}
	notes := []string{fmt.Sprintf("the backup was made %s in incarnation %d and ends at entry %d; %s", formatUnixMilli(b.Time), b.Incarnation, b.Index, had.describe())}
	if loses > 0 {
		notes = append(notes, fmt.Sprintf("%s given up, "+
			"and with them every key and every change that was acknowledged after the backup; what devices have of it is kept aside",
			words.Count(loses, "entry of the log is", "entries of the log are")), undoneRevocationsNote)
	}
	if loses > 0 && had.incarnation > b.Incarnation {
		notes = append(notes, fmt.Sprintf("the cluster was recovered or restored since (it is in incarnation %d): "+
			"that count has the numbers that were skipped then", had.incarnation))
	}
	notes = slices.Concat(notes, keptChanges, aboutClients, tokenAndLoginNotes(view, now))
	notes = append(notes, restartDeletionWaits(view, statement)...)
	notes = append(notes, destroyedVersionNotes(view, had.incarnation > b.Incarnation)...)
	notes = append(notes, s.memberNotes(b, lost, back)...)
	notes = append(notes, signedChangeNotes(b, changes)...)
	sharing, about, err := shares.addToTerms(statement.Restore, view, lost, "after the backup")
	if err != nil {
		return nil, err
	}
	notes = append(notes, about...)
	notes = append(notes, remainingHoldersNote(view, shares.currentPlan, lost))
	notes = append(notes, shares.uncertainSharingNotes(view, s.Node.ID())...)
	if shares.ownShareErr != nil {
		notes = append(notes, fmt.Sprintf("this node holds a share that cannot be had, and does not count among those: %v", shares.ownShareErr))
	}
	devices, about, err := planMissingDevices(s.Node, b, statement)
	if err != nil {
		return nil, err
	}
	plan, err := newPlan(statement, append(notes, about...))
	if err != nil {
		return nil, err
	}
	plan.Sharing, plan.Devices = sharing, devices
	plan.RemovedClients, plan.NarrowedClients = clients.RemovedClients, clients.NarrowedClients
	return plan, plan.setSignedChanges(changes)
}

// tokenAndLoginNotes lists the tokens and logins that work in a restored state.
func tokenAndLoginNotes(view *fsm.View, now int64) (notes []string) {
	for c := range view.Clients() {
		switch {
		case c.Auth == fsm.AuthKey || c.Expired(now):
		case c.Ends == 0:
			notes = append(notes, fmt.Sprintf("%s %s works, with no end", c.Auth, c.Name))
		default:
			notes = append(notes, fmt.Sprintf("%s %s works until %s", c.Auth, c.Name, formatUnixMilli(c.Ends)))
		}
	}
	if notes == nil {
		return nil
	}
	slices.Sort(notes)
	return slices.Insert(notes, 0, "the following tokens and logins work afterwards: if one was removed, given an "+
		"earlier end or given other issuer keys since, and this plan does not keep that, repeat it with "+
		"nodectl client remove or client set")
}

// AdditionalRestoreNotes returns what this node adds to the notes of a plan to restore, before it carries the
// plan out: the later sharings of which it cannot know whether they came into force, and the devices
// and removals of clients that the plan lacks. It adds nothing to a plan that does not fit: Restore says why.
func (s *StoppedNode) AdditionalRestoreNotes(plan *Plan, b *fsm.Backup) []string {
	var statement fsm.RecoverStatement
	if err := (fsm.Signed{Statement: plan.Statement}).DecodeUnverified(&statement); err != nil || statement.Restore == nil {
		return nil
	}
	planned, err := plan.verifiedSharing(statement.Restore)
	if err != nil {
		return nil
	}
	changes, err := plan.signedChanges()
	if err != nil {
		return nil
	}
	if b, _, err = s.applySignedChanges(b, changes, &statement); err != nil {
		return nil
	}
	b, notes := plan.applyClientChanges(b, statement.Node)
	if b, err = plan.applyDevices(b, &statement); err != nil {
		return nil
	}
	view := b.Machine.State()
	shares, err := selectSharing(s.Node, view, planned)
	if err != nil {
		return nil
	}
	notes = slices.Concat(notes, revertedClientWarnings(s.Node, view), shares.uncertainSharingNotes(view, s.Node.ID()),
		forgottenDeviceWarnings(s.Node, view, &statement))
	return slices.DeleteFunc(notes, func(note string) bool { return slices.Contains(plan.Notes, note) })
}

// Restore carries out a plan that enough operators have signed: the backup becomes the
// beginning of this node's log. Call it at every member that goes on, with the same plan, and
// start them afterwards: a majority is needed. The former log is kept next to the new one. It
// is no error if the restore was carried out already. The backup cannot be used again.
func (s *StoppedNode) Restore(ctx context.Context, plan *Plan, approvals []fsm.Approval, b *fsm.Backup) error {
	if err := s.restore(ctx, plan, approvals, b); err != nil {
		return fmt.Errorf("node: restore: %w", err)
	}
	return nil
}

func (s *StoppedNode) restore(ctx context.Context, plan *Plan, approvals []fsm.Approval, b *fsm.Backup) error {
	if err := s.checkSameCluster(b); err != nil {
		return err
	}
	var unchecked fsm.RecoverStatement
	if err := (fsm.Signed{Statement: plan.Statement}).DecodeUnverified(&unchecked); err != nil {
		return err
	}
	changes, err := plan.signedChanges()
	if err != nil {
		return err
	}
	old := b.Machine.State()
	if b, _, err = s.applySignedChanges(b, changes, &unchecked); err != nil {
		return err
	}
	if err := s.checkOperatorsAndNodeKey(b); err != nil {
		return err
	}
	statement, err := fsm.VerifyRecoverStatement(b.Sets[len(b.Sets)-1], plan.Statement, approvals)
	if err != nil {
		return err
	}
	terms := statement.Restore
	if terms == nil || terms.Backup != b.Hash {
		return errors.New("the plan is not of this backup")
	}
	if slices.Contains(statement.Lost, s.Node.ID()) {
		return errors.New("this node is lost by the plan, and must not come back")
	}
	if err := s.checkMemberChangesDeclared(b, statement.Lost, terms.Back); err != nil {
		return err
	}
	if begun, err := s.finishIfAlreadyRestored(statement); begun || err != nil {
		return err
	}
	had, err := s.ReadLogProgress()
	if err != nil {
		return err
	}
	if err := had.checkStatement(statement, b); err != nil {
		return err
	}
	view := b.Machine.State()
	planned, err := plan.verifiedSharing(terms)
	if err != nil {
		return err
	}
	shares, err := selectSharing(s.Node, view, planned)
	if err != nil {
		return err
	}
	if err := shares.checkTerms(terms); err != nil {
		return err
	}
	if err := s.checkOldClusterStopped(ctx, view, statement.Term); err != nil {
		return err
	}
	if err := checkDeletionWaitLeft(s.Node, statement); err != nil && s.checkOldClusterStopped(ctx, view, 0) == nil { // a member may follow those that run
		return err
	}
	if err := plan.checkWidenedClients(s.Node, b, statement.Node); err != nil {
		return err
	}
	b, _ = plan.applyClientChanges(b, statement.Node)
	if b, err = plan.applyDevices(b, statement); err != nil {
		return err
	}
	if err := s.applyRecoverCommand(b.Machine, statement, &fsm.Recover{Statement: plan.Statement, Approvals: approvals, Sharing: plan.Sharing}); err != nil {
		return err
	}
	if err := audit.SetAside(s.Node.Files(), old, statement.Incarnation); err != nil {
		return err
	}
	if err := s.deleteObsoleteFiles(); err != nil { // before the new log is in place: a node that begins with it was not removed
		return err
	}
	if err := s.writeRecoveryRecord(s.otherKnownMembers(view), b.Machine.State(), statement); err != nil {
		return err
	}
	if err := s.prepareFencing(notice{plan.Statement, approvals}); err != nil {
		return err
	}
	if err := s.replaceLog(b.Machine.State(), statement); err != nil {
		return err
	}
	recordRestoredClients(s.Node, b.Machine.State(), plan)
	return nil
}

// deleteObsoleteFiles deletes what the restore overrules: this node's removal, and how far others had come.
func (s *StoppedNode) deleteObsoleteFiles() error {
	return errors.Join(s.Node.Files().Remove(local.RemovedFile), s.Node.Files().Remove(members.PeerIndexesFile))
}

// checkSameCluster returns an error if a backup is of another cluster than this node.
func (s *StoppedNode) checkSameCluster(b *fsm.Backup) error {
	if own := s.Node.Identity().Cluster; b.Cluster != own {
		return fmt.Errorf("the backup is of cluster %s, and this node is of %s", b.Cluster, own)
	}
	return nil
}

// checkOperatorsAndNodeKey returns an error if a backup does not have the operators that are pinned here, or does not
// have this node as a member under its present key. The backup must have followed the later
// changes: what is still missing then, this node did not keep.
func (s *StoppedNode) checkOperatorsAndNodeKey(b *fsm.Backup) error {
	n := s.Node
	newest := b.Sets[len(b.Sets)-1]
	switch pinned := s.PinnedOperators.Current(); {
	case pinned.Number > newest.Number:
		return fmt.Errorf("the backup ends at operator set %d, and set %d is in force here: "+
			"the file %q here does not have the signed changes in between, and without them those who were removed since would approve again: "+
			"make the plan at another member, or take a backup that was made after the change", newest.Number, pinned.Number, SignedChangesFile)
	case !b.HasSet(pinned):
		return fmt.Errorf("the backup has other operators in set %d than those pinned here: it is made up", pinned.Number)
	}
	member, ok := b.Machine.State().Member(n.ID())
	if !ok {
		return errors.New("this node is no member in the backup: restore at those that are, and join it again with an empty data folder")
	}
	who := n.Identity()
	if member.Fingerprint != who.Key.Fingerprint && (who.NextKey == nil || member.Fingerprint != who.NextKey.Fingerprint) {
		return errors.New("this node's key was rotated after the backup was made: name it as lost at the others, and join it again with an empty data folder")
	}
	return nil
}

// checkMemberChangesDeclared refuses a backup that has members which were removed since, or whose key was
// rotated, unless the plan names them. This node's own files show which. A member is removed
// for a reason, so it does not become a member again unnoticed.
func (s *StoppedNode) checkMemberChangesDeclared(b *fsm.Backup, lost, back []dkek.NodeID) error {
	if removed := s.Node.CheckNotRemoved(); removed != nil && !slices.Contains(back, s.Node.ID()) {
		return fmt.Errorf("%w: if that was not right, name it: --back %s", removed, s.Node.ID())
	}
	list := s.Members.Directory.StartupList.Load()
	if list == nil || list.Index <= b.Index {
		return nil
	}
	for _, m := range local.SortedMembers(b.Machine.State()) {
		if slices.Contains(lost, m.ID) {
			continue
		}
		i := slices.IndexFunc(list.Members, func(now members.MemberIdentity) bool { return now.Node == m.ID })
		switch {
		case i < 0 && !slices.Contains(back, m.ID):
			return fmt.Errorf("%s is a member in the backup and was removed since: name it with --lost, or if it shall be a member again with --back", m.Name)
		case i >= 0 && list.Members[i].Fingerprint != m.Fingerprint:
			return fmt.Errorf("the key of %s was rotated after the backup was made, and its former key would count again: "+
				"name it with --lost, and join it again with an empty data folder", m.Name)
		}
	}
	return nil
}

// finishIfAlreadyRestored reports whether this statement was carried out here already. It returns an error if
// the node is in that incarnation in another way: nothing later is undone.
func (s *StoppedNode) finishIfAlreadyRestored(statement *fsm.RecoverStatement) (bool, error) {
	m, err := s.readAppliedIndex()
	if err != nil {
		return false, err
	}
	if r := s.replayIfIncarnationReached(statement.Incarnation); r != nil {
		for record := range r.state.State().Audit(0) {
			if record.Action == fsm.AuditActionRestore && record.Index == statement.Index && record.Time == statement.Time {
				return true, s.finishInterruptedRestore(r.state.State(), statement)
			}
		}
		return false, fmt.Errorf("this node is in incarnation %d already: another plan was carried out here, or this one so long ago that nothing shows it",
			r.state.Incarnation())
	}
	if m.Incarnation >= statement.Incarnation {
		return false, fmt.Errorf("this node was in incarnation %d already, and its log is lost again: "+
			"remove it from the cluster and join with an empty data folder", m.Incarnation)
	}
	return false, nil
}

// finishInterruptedRestore writes what is missing if replaceLog crashed after the new log was in place.
func (s *StoppedNode) finishInterruptedRestore(view *fsm.View, statement *fsm.RecoverStatement) error {
	m, err := s.readAppliedIndex()
	if err != nil || m.Incarnation >= statement.Incarnation {
		return err
	}
	return s.writeIndexAndMembers(view, statement)
}

// otherKnownMembers returns the other members of a backup, and those that this node knew when it ran last.
func (s *StoppedNode) otherKnownMembers(view *fsm.View) []members.MemberIdentity {
	others := s.Members.Directory.OtherMembersAtStart()
	for _, m := range local.SortedMembers(view) {
		if one := (members.MemberIdentity{Node: m.ID, Fingerprint: m.Fingerprint, Addr: m.Addr}); m.ID != s.Node.ID() && !slices.Contains(others, one) {
			others = append(others, one)
		}
	}
	return others
}

// checkOldClusterStopped asks all present and former members, and returns an error if one answers: it must
// be stopped first. Members may answer if their log begins with this very restore, at term
// begun or later; with begun 0 none may.
func (s *StoppedNode) checkOldClusterStopped(ctx context.Context, view *fsm.View, begun uint64) error {
	if err := s.startTransport(state.New(s.Node.Identity().Cluster)); err != nil {
		return err
	}
	others := s.otherKnownMembers(view)
	answers := make([]error, len(others))
	var asking sync.WaitGroup
	for i, m := range others {
		asking.Go(func() {
			end, err := queryLogEnd(ctx, s.Node, transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: m.Addr})
			if err == nil && (begun == 0 || end.Term < begun) || isFromRunningPeer(err) {
				answers[i] = fmt.Errorf("%s answers at %s: if a majority of the members runs, the cluster lives and needs no restore; "+
					"else stop that node first", local.MemberName(view, m.Node), m.Addr)
			}
		})
	}
	asking.Wait()
	return errors.Join(append(answers, ctx.Err())...) // if ctx has ended, silence means nothing
}

// signedChangeNotes say which changes are made to the backup's state, since they were signed after it.
func signedChangeNotes(b *fsm.Backup, changes *fsm.SignedChanges) []string {
	var notes []string
	if len(changes.Governs) > 0 {
		set := b.Sets[len(b.Sets)-1]
		names := make([]string, len(set.Operators))
		for i, o := range set.Operators {
			names[i] = o.Name
		}
		notes = append(notes, fmt.Sprintf("the operators or the policy were changed after the backup was made: "+
			"the present ones stay in force (set %d: %s; %d must approve)", set.Number, strings.Join(names, ", "), set.Approvals))
	}
	if n := len(changes.Rotations); n > 0 {
		notes = append(notes, fmt.Sprintf("members' keys were rotated %s after the backup was made: the present keys stay in force", words.Count(n, "time")))
	}
	return notes
}

// memberNotes say which members go on and which do not.
func (s *StoppedNode) memberNotes(b *fsm.Backup, lost, back []dkek.NodeID) []string {
	var notes []string
	view := b.Machine.State()
	goOn := 0
	for _, m := range local.SortedMembers(view) {
		switch {
		case slices.Contains(lost, m.ID):
			notes = append(notes, m.Name+" is lost, and removed for ever, with its share")
			continue
		case slices.Contains(back, m.ID):
			notes = append(notes, m.Name+" was removed after the backup was made, and is a member again, at "+m.Addr)
		default:
			notes = append(notes, m.Name+" goes on at "+m.Addr)
		}
		if m.Voter {
			goOn++
		}
	}
	notes = append(notes, fmt.Sprintf("carry the plan out at each of these, and start them: %d of %d voters have to run", goOn/2+1, goOn))
	if list := s.Members.Directory.StartupList.Load(); list != nil {
		for _, m := range list.Members {
			if _, ok := view.Member(m.Node); !ok {
				notes = append(notes, fmt.Sprintf("the member %s at %s joined after the backup was made, and is none any more: "+
					"let it join again with an empty data folder", m.Node, m.Addr))
			}
		}
	}
	return notes
}

func resolveMemberIDs(view *fsm.View, names []string) ([]dkek.NodeID, error) {
	var ids []dkek.NodeID
	for _, name := range names {
		m, err := local.FindMemberExact(view, name)
		if err != nil {
			return nil, err
		}
		if slices.Contains(ids, m.ID) {
			return nil, fmt.Errorf("%s is named twice", m.Name)
		}
		ids = append(ids, m.ID)
	}
	return ids, nil
}

func formatUnixMilli(milliseconds int64) string {
	return time.UnixMilli(milliseconds).UTC().Format(time.RFC3339)
}
