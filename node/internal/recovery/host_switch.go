package recovery

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The nodes on a host program's log cannot replace that log. The node of the host's leader appends the restored state
// instead, and the last of those entries is the commit point for all servers. A member has nothing else to do: it pins
// the state's signed changes as it pins any others, and drops no pin. A blank node must then enter the cluster.

// methodRolledBack is the RPC method that reports whether the called member has detected a rollback of the host.
const methodRolledBack = "recovery.rolled-back"

// handleRolledBack registers the handler for methodRolledBack, if the node uses a host's log.
func handleRolledBack(n *local.Node) {
	if log, hosted := n.HostLog(); hosted {
		local.Handle(n, methodRolledBack, func(context.Context, *fsm.Member, local.Empty) (bool, error) {
			previous, _ := log.Rollback()
			return previous != nil, nil
		})
	}
}

// SwitchOnHostLog is [Installer.Switch] for a node on a host's log. Unless this node leads that log, it does nothing
// until the log has the restored state. It calls enterCluster to make a blank node a member.
func (in *Installer) SwitchOnHostLog(
	ctx context.Context, request RestoreRequest, enterCluster func(context.Context, dkek.ClusterID) error,
) (api.RestoreProgress, error) {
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
	if !resultsFrom(in.hostState(), statement) {
		if host := hostlog.AttachedLog(in.Survivor.HostReplica); host == nil || host.Leader() != n.Name() {
			return progress, nil
		}
		if err := in.appendToHostLog(ctx, restore, view); err != nil {
			return progress, err
		}
		n.Logger().Warn("restore: this node has appended the restored state to the host program's log",
			"incarnation", statement.Incarnation, "approved_by", describeApprovers(view, restore.Signed.Approvals))
	}
	if isBlank(n) {
		if err := n.Failpoint(ctx, "restore appended"); err != nil {
			return progress, err
		}
		if err := in.PinnedOperators.PinRestored(view); err != nil {
			return progress, err
		}
		if err := enterCluster(ctx, statement.Cluster); err != nil {
			return progress, err
		}
	}
	return api.RestoreProgress{Staged: true, Switched: true}, nil
}

// hostState returns the state in the host's log, which is older than the node's view after a rollback.
func (in *Installer) hostState() *fsm.View {
	return hostlog.ReplicaState(in.Survivor.HostReplica).Machine.State()
}

// resultsFrom reports whether view, a state in the host's log, is in the incarnation that statement starts.
func resultsFrom(view *fsm.View, statement *fsm.RestoreStatement) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.ID == statement.Cluster && cluster.Incarnation == statement.Incarnation &&
		cluster.IndexOffset == statement.Index
}

// checkSuitsLog returns an error unless view is for the node's kind of log, and may replace the state there.
func (in *Installer) checkSuitsLog(statement *fsm.RestoreStatement, view *fsm.View) error {
	hosted := in.Survivor.HostReplica != nil
	if cluster, _ := view.Cluster(); cluster.Hosted != hosted {
		return restoreRefusal(fsm.WrongState, "the restored state is for another kind of log than this node uses: "+
			"either all nodes of a restore or none must use a host program's Raft log")
	}
	if !hosted {
		return nil
	}
	if current := in.hostState(); !resultsFrom(current, statement) {
		return in.checkContainsHostState(view, current)
	}
	return nil
}

// checkLogKeysAreEnabled returns an error if view would lock the host out of its log, which it needs to enable a key.
func (in *Installer) checkLogKeysAreEnabled(view *fsm.View) error {
	for _, name := range in.HostLogKeys {
		key, exists := view.Key(name)
		if !exists {
			continue
		}
		if version, ok := view.Version(key.ID, key.Newest); ok && version.State != fsm.Enabled {
			return restoreRefusal(fsm.WrongState, "the host program needs %[1]s@%[2]d for its Raft log, but that "+
				"version would be %v: start the restore again with --reinstate %[1]s@%[2]d, or with a --base in which "+
				"it is enabled", name, key.Newest, version.State)
		}
	}
	return nil
}

// checkContainsHostState returns an error if the node is blank, and view would discard a part of current, the state in
// the host's log. A blank node cannot sign that state, so it was not among the operators' evidence.
func (in *Installer) checkContainsHostState(view, current *fsm.View) error {
	if _, hasCluster := current.Cluster(); !hasCluster || !isBlank(in.Survivor.Node) || view.Contains(current) {
		return nil
	}
	return cause.HostStateOmitted.Wrap(
		restoreRefusal(fsm.Conflict, "the host program's log has keys or changes that the restored state does not"))
}

// appendToHostLog checks on the host's leader that the restore is needed and up to date, and then appends it.
func (in *Installer) appendToHostLog(ctx context.Context, restore *acceptedRestore, view *fsm.View) error {
	n, replica := in.Survivor.Node, in.Survivor.HostReplica
	if err := hostlog.AttachedLog(replica).Barrier(ctx); err != nil {
		return hostLogUnavailable(err)
	}
	current := in.hostState()
	if resultsFrom(current, restore.statement) { // the previous leader has appended it
		return nil
	}
	var err error
	if isBlank(n) {
		err = in.checkNewServers(ctx, restore, view, current)
	} else {
		err = in.checkRolledBack(ctx, restore.statement, current)
	}
	if err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err // the absence of responses proves nothing
	}
	if err := hostlog.AppendRestore(ctx, replica, hostlog.SignedRestore(restore.Signed), current, view); err != nil {
		return hostLogUnavailable(err)
	}
	return nil
}

// hostLogUnavailable makes a failure of the host's log retryable, since the leader may merely have changed.
func hostLogUnavailable(err error) error {
	if errors.As(err, new(*fsm.Error)) {
		return err
	}
	return &api.Error{Code: api.CodeUnavailable,
		Message: "cannot append the restored state to the host program's log: " + api.Plain(hints.Explain(err))}
}

// checkNewServers returns an error if a blank leader must not replace current with view.
func (in *Installer) checkNewServers(ctx context.Context, restore *acceptedRestore, view, current *fsm.View) error {
	if err := in.checkContainsHostState(view, current); err != nil {
		return err
	}
	if slices.ContainsFunc(restore.statement.Nodes, func(node fsm.RestoreNode) bool { return !node.Joins }) {
		return nil // the survivors have the original log, without which the lost members cannot continue
	}
	return restore.checkNoSecondCluster(ctx, in.Survivor.Node)
}

// checkRolledBack returns an error unless current is the state that the operators have seen, and a member has detected
// a rollback. The leader itself detects none if it was down from the backup until the rollback.
func (in *Installer) checkRolledBack(ctx context.Context, statement *fsm.RestoreStatement, current *fsm.View) error {
	n := in.Survivor.Node
	log, hosted := n.HostLog()
	if !hosted {
		return n.NotJoinedError() // the node is still starting
	}
	query := func(ctx context.Context, m *fsm.Member) (isRolledBack bool) {
		_, remains := statement.Node(m.ID)
		return remains && m.ID != n.ID() &&
			n.CallMember(ctx, m.ID, methodRolledBack, local.Empty{}, &isRolledBack) == nil && isRolledBack
	}
	isRolledBack := log.IsRolledBack(ctx)
	if !isRolledBack {
		for _, response := range local.QueryMembers(ctx, n, n.View(), peerQueryTimeout, query) {
			isRolledBack = isRolledBack || response.Result
		}
	}
	if !isRolledBack {
		return restoreRefusal(fsm.WrongState,
			"no member has detected a rollback of the host program's log, so the cluster is working")
	}
	if self, _ := statement.Node(n.ID()); current.Index() != self.LogIndex {
		return restoreRefusal(fsm.Conflict, "the host program's log has changed since the restore was planned "+
			"(its state ends at entry %d, not at entry %d): start the restore again", current.Index(), self.LogIndex)
	}
	return nil
}
