package recovery

import (
	"context"
	"fmt"
	"io"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
)

// The replacement of the log is the commit point of a switch. Before it, the node only records phaseSwitching. The
// files that must agree with the log are updated by the next start, because the components of the running node would
// overwrite them. A crash therefore needs no other handling than the usual reopening.

var errNotStaged = restoreRefusal(fsm.WrongState, "this node does not have the restored state: stage it first")

// Switch replaces the node's log with the staged state, and stops the node with [local.ErrReopen]. On disk, the old
// log is preserved next to the new one. The caller must prevent the node from entering a cluster or closing meanwhile.
//
// The node must have no leader, and its log must end where the statement specifies. Otherwise the node continues with
// its old log, after reopening if Raft had already been stopped.
func (in *Installer) Switch(ctx context.Context, request RestoreRequest) (api.RestoreProgress, error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	statement, progress, err := in.verifyRequestLocked(request)
	if err != nil || progress.Switched {
		return progress, err
	}
	if !progress.Staged {
		return progress, errNotStaged
	}
	n, view := in.Survivor.Node, in.staged.view
	restore, err := in.checkStateAgainstPins(request, statement, view) // the node may have pinned more since
	if err != nil {
		return progress, err
	}
	if err := in.checkOldLog(ctx, statement); err != nil {
		return progress, err
	}
	// The next start repeats this check, but can then no longer return to the old log.
	if err := restore.checkNoSecondCluster(ctx, n); err != nil {
		return progress, err
	}
	if err := ctx.Err(); err != nil {
		return progress, err // the absence of responses proves nothing
	}

	if !isBlank(n) { // a blank node would forget its set-up
		defer n.StopWithError(local.ErrReopen) // even after a failure, only a start opens whichever log is in place
	}
	if m, err := n.Membership(); err == nil {
		if err := stopRaft(ctx, n, m.Log, statement); err != nil {
			return progress, err
		}
	}
	if err := in.replaceLog(ctx, restore, view); err != nil {
		return progress, fmt.Errorf("node: restore: %w", err)
	}
	// The audit record cannot name the approvers, because they sign a hash that covers it.
	n.Logger().Warn("restore: this node has switched to the restored state", "incarnation", statement.Incarnation,
		"approved_by", describeApprovers(view, restore.Signed.Approvals))
	in.switched = request.Statement
	in.dropStagedLocked()
	n.StopWithError(local.ErrReopen)
	return api.RestoreProgress{Staged: true, Switched: true}, nil
}

// checkNoSecondCluster returns an error if a member that r gives up is running. It proves nothing if ctx is done.
func (r *acceptedRestore) checkNoSecondCluster(ctx context.Context, n *local.Node) error {
	if err := r.FirstStart.checkOldClusterStopped(ctx, n, queryLogEndOfNonMember); err != nil {
		return restoreRefusal(fsm.WrongState, "the restore would create a second cluster: %v: "+
			"stop that node or block its address, or start the restore again to include it", err)
	}
	return nil
}

// describeApprovers returns NAME:FINGERPRINT for each of approvals, which must be by operators in view.
func describeApprovers(view *fsm.View, approvals []fsm.Approval) (approvers []string) {
	cluster, _ := view.Cluster()
	for _, approval := range approvals {
		operator, _ := cluster.Operators.Find(approval.Operator)
		approvers = append(approvers, operator.Name+":"+approval.Operator.String())
	}
	return approvers
}

// checkOldLog returns an error if the node has a leader, or if its log is not the one that the operators have seen.
func (in *Installer) checkOldLog(ctx context.Context, statement *fsm.RestoreStatement) error {
	n := in.Survivor.Node
	if isBlank(n) {
		return checkLogEnd(n, statement, replog.LogEnd{})
	}
	if n.HeldErr() != nil {
		log := in.Survivor.replayHeldLog()
		return checkLogEnd(n, statement, replog.LogEnd{Term: log.Term, Index: log.Index})
	}
	m, err := n.Membership()
	if err != nil {
		return err
	}
	hasLeader := m.Log.AwaitLeader(ctx) // a node that has just started may be about to find its leader
	stats := m.Log.Stats()
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case stats.Term >= statement.Term:
		return &api.Error{Code: api.CodeUnavailable,
			Message: "this node has already reached the restore's Raft term, and may be receiving the state from its leader",
			Hint:    "try again in a moment; if this persists, hold the node and start the restore again"}
	case hasLeader:
		return restoreRefusal(fsm.WrongState, "this node has a leader, so its cluster is working: "+
			"to replace its state nevertheless, hold the nodes and start the restore again")
	}
	return checkLogEnd(n, statement, replog.LogEnd{Term: stats.LastTerm, Index: stats.LastIndex})
}

// checkLogEnd returns an error unless end is what statement specifies for this node. A log that has changed may have
// an acknowledged key or revocation that the restored state does not.
func checkLogEnd(n *local.Node, statement *fsm.RestoreStatement, end replog.LogEnd) error {
	self, _ := statement.Node(n.ID())
	if end != (replog.LogEnd{Term: self.LogTerm, Index: self.LogIndex}) {
		return restoreRefusal(fsm.Conflict, "this node's log has changed since the restore was planned "+
			"(it ends at entry %d of term %d, not at entry %d of term %d): start the restore again",
			end.Index, end.Term, self.LogIndex, self.LogTerm)
	}
	return nil
}

// stopRaft closes log, and checks that it has not changed in the meantime. A new leader always appends an entry.
func stopRaft(ctx context.Context, n *local.Node, log replog.Log, statement *fsm.RestoreStatement) error {
	if err := n.Failpoint(ctx, "restore checked"); err != nil {
		return err
	}
	if err := log.Close(context.WithoutCancel(ctx)); err != nil {
		return err
	}
	stats := log.Stats()
	return checkLogEnd(n, statement, replog.LogEnd{Term: stats.LastTerm, Index: stats.LastIndex})
}

// replaceLog replaces the node's closed log with one that consists of a snapshot of view.
func (in *Installer) replaceLog(ctx context.Context, restore *acceptedRestore, view *fsm.View) error {
	n, statement := in.Survivor.Node, restore.statement
	// The pins are sealed, so they cannot be left to FinishSwitch, whose record is not. If the old log stays in place,
	// the request is still valid under these pins, and a blank node ignores them.
	if isBlank(n) || !in.extendsPinnedOperators(view) {
		if err := n.Files().Remove(SignedChangesFile); err != nil {
			return err
		}
		if err := in.PinnedOperators.PinRestored(view); err != nil {
			return err
		}
	}
	restore.Phase = phaseSwitching
	if err := in.readRestores().saveWith(n, restore); err != nil {
		return err
	}
	if err := n.Failpoint(ctx, "restore recorded"); err != nil {
		return err
	}

	log := in.Survivor.offlineLog()
	log.ClusterID = statement.Cluster.String()
	if err := replog.RecoverInterruptedReplace(log.Dir); err != nil { // an earlier attempt may have failed
		return err
	}
	return log.Replace(replog.InitialSnapshot{
		Position: replog.Position{Incarnation: statement.Incarnation, Index: statement.Index},
		Term:     statement.Term,
		Members:  raftConfiguration(view),
		State:    view.Snapshot(),
	})
}

// FinishSwitch completes an [Installer.Switch] that has replaced the log, or abandons one that has not. It must be
// called at each start, after the identity is loaded and before any other component. It is idempotent. Of s, it uses
// neither the rules nor the shares.
func FinishSwitch(s *Survivor) error {
	n := s.Node
	accepted, err := readAcceptedRestores(n)
	if err != nil {
		n.Logger().Warn("restore: cannot read the record of earlier restores, so this node cannot notify the members "+
			"that they declared lost: make sure that those members never start again", "reason", err)
	}
	if len(accepted) == 0 || accepted[len(accepted)-1].Phase != phaseSwitching { // saveWith puts the record last
		return nil
	}
	restore := accepted[len(accepted)-1]
	view, err := loadRestoredState(s, restore.statement)
	if err != nil {
		return fmt.Errorf("node: finish the restore: %w", err)
	}
	restore.Phase = phaseStaged
	if view != nil {
		if err := updateFilesForRestore(s, restore, view); err != nil {
			return fmt.Errorf("node: finish the restore: %w", err)
		}
		restore.Phase = phaseSwitched
	}
	return accepted.saveWith(n, restore)
}

// loadRestoredState returns the state with which statement starts the log, without most keys. It returns nil if the
// node still has its old log.
func loadRestoredState(s *Survivor, statement *fsm.RestoreStatement) (*fsm.View, error) {
	log := s.offlineLog()
	if err := replog.RecoverInterruptedReplace(log.Dir); err != nil {
		return nil, err
	}
	withSnapshot := func(read func(io.Reader) error) error {
		_, err := log.Inspect(read)
		return err
	}
	var header fsm.SnapshotHeader
	err := withSnapshot(func(snapshot io.Reader) (err error) {
		header, err = fsm.ReadSnapshotHeader(snapshot)
		return err
	})
	// The old log of a held node may be unreadable, and the node must still start for the next attempt.
	if _, heldErr := s.Node.Files().Read(local.HeldFile); heldErr == nil || replog.IsUnusable(err) {
		err = nil
	}
	if err != nil || header.Incarnation != statement.Incarnation || header.Index != statement.Index {
		return nil, err
	}
	var view *fsm.View
	err = withSnapshot(func(snapshot io.Reader) (err error) {
		view, err = fsm.ReadSnapshotWithoutKeys(snapshot)
		return err
	})
	return view, err
}

// updateFilesForRestore makes the files outside the log agree with view, the first state of the new log.
func updateFilesForRestore(s *Survivor, restore *acceptedRestore, view *fsm.View) error {
	n, statement := s.Node, restore.statement
	if err := audit.ArchiveDiscardedRecords(n.Files(), view, statement.Incarnation); err != nil {
		return err
	}
	for _, name := range restore.DroppedRules {
		if err := approval.DropPinnedRule(n, name); err != nil {
			return err
		}
	}
	if err := writeCBORFile(n, recoveredFile, restore.FirstStart); err != nil {
		return err
	}
	if err := s.offlineLog().WriteAppliedIndex(state.ViewPosition(view)); err != nil {
		return err
	}
	if err := s.Members.Directory.SaveMemberList(members.MemberListOf(view)); err != nil {
		return err
	}
	if err := s.Members.ResetPeerIndexes(); err != nil {
		return err
	}
	for _, name := range []string{local.RemovedFile, local.FencedFile, local.HeldFile} {
		if err := n.Files().Remove(name); err != nil {
			return err
		}
	}
	return n.UpdateIdentity(func(identity *local.Identity) bool {
		wasBlank := identity.Cluster != statement.Cluster
		identity.Cluster = statement.Cluster
		return wasBlank
	})
}

// raftConfiguration returns a Raft configuration that consists of the members in view.
func raftConfiguration(view *fsm.View) raft.Configuration {
	var configuration raft.Configuration
	for m := range view.Members() {
		suffrage := raft.Nonvoter
		if m.Voter {
			suffrage = raft.Voter
		}
		configuration.Servers = append(configuration.Servers, raft.Server{
			ID:       raft.ServerID(m.ID.String()),
			Address:  raft.ServerAddress(m.Addr),
			Suffrage: suffrage,
		})
	}
	return configuration
}
