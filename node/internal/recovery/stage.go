package recovery

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// An Installer installs a restored state that the operators have computed and signed, on a running, held or blank
// node. [Installer.Stage] verifies the state, [Installer.Switch] replaces the log with it, and [FinishSwitch] updates
// the node's other files when it reopens. It is safe for concurrent use.
type Installer struct {
	Survivor        *Survivor // provides the node, its log and its pinned rules
	PinnedOperators *approval.PinnedOperators
	HostLogKeys     []string // the keys with which a host program encrypts its log

	uploadMu sync.Mutex // held during an upload, so that only one unverified state is in memory

	mu       sync.Mutex   // guards restoresFile and the following fields; held during a switch
	staged   *stagedState // nil if there is none
	switched []byte       // the statement to which this process has switched, if any
}

// A stagedState is a verified state that is waiting for the switch.
type stagedState struct {
	view      *fsm.View
	statement string             // encoded
	release   context.CancelFunc // stops waiting for the expiry
}

// A RestoreRequest is a request to stage a restore or to switch to it.
type RestoreRequest struct {
	SignedRestore

	// SetupOperators are the operators that the administrator of a blank node has named. Their Number is zero, and
	// so is their Cluster unless the administrator has specified it. A member ignores them.
	SetupOperators fsm.OperatorSet
}

func restoreRefusal(code fsm.Code, format string, args ...any) error {
	return &fsm.Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// isBlank reports whether the node has never belonged to a cluster.
func isBlank(n *local.Node) bool { return n.Identity().Cluster == dkek.ClusterID{} }

// Stage verifies the state in snapshot, and holds it in memory for [Installer.Switch]. It verifies the signatures
// before it reads snapshot. If snapshot is nil, it only reports the progress. The node continues to serve its old
// state, and only records that it has accepted the statement.
func (in *Installer) Stage(request RestoreRequest, snapshot io.Reader) (api.RestoreProgress, error) {
	statement, progress, err := in.verifyRequest(request)
	if err != nil || snapshot == nil {
		return progress, err
	}
	if progress.Staged {
		_, err := io.Copy(io.Discard, snapshot) // a client that is still sending may not receive the response
		return progress, err
	}

	in.uploadMu.Lock()
	defer in.uploadMu.Unlock()
	machine := fsm.New()
	if err := machine.Restore(snapshot); err != nil {
		return progress, local.BadRequest("cannot read the restored state: %v", err)
	}
	view := machine.State()
	if err := statement.CheckState(view); err != nil {
		return progress, err
	}
	if supported := in.Survivor.Node.MaxCommandVersion(); view.CommandVersion() > supported {
		return progress, restoreRefusal(fsm.WrongState, "the restored state has command version %d, but this node "+
			"supports only %d: upgrade it", view.CommandVersion(), supported)
	}
	restore, err := in.checkStateAgainstPins(request, statement, view)
	if err != nil {
		return progress, err
	}

	in.mu.Lock()
	defer in.mu.Unlock()
	// Another request may have been accepted during the upload.
	if _, progress, err = in.verifyRequestLocked(request); err != nil || progress.Staged {
		return progress, err
	}
	if err := in.readRestores().saveWith(in.Survivor.Node, restore); err != nil {
		return progress, err
	}
	in.setStagedLocked(view, restore)
	return api.RestoreProgress{Staged: true}, nil
}

// setStagedLocked holds view in memory, in place of any other state, until the restore expires or the node closes.
func (in *Installer) setStagedLocked(view *fsm.View, restore *acceptedRestore) {
	in.dropStagedLocked()
	n := in.Survivor.Node
	valid, release := context.WithTimeout(n.Context(), time.UnixMilli(restore.statement.Expires).Sub(n.Now()))
	staged := &stagedState{view: view, statement: string(restore.Signed.Statement), release: release}
	context.AfterFunc(valid, func() {
		in.mu.Lock()
		defer in.mu.Unlock()
		if in.staged == staged {
			in.staged = nil
		}
	})
	in.staged = staged
}

func (in *Installer) dropStagedLocked() {
	if in.staged != nil {
		in.staged.release()
		in.staged = nil
	}
}

// readRestores returns the accepted restores. A damaged record counts as empty, because it must not prevent a restore.
func (in *Installer) readRestores() acceptedRestores {
	list, _ := readAcceptedRestores(in.Survivor.Node) // FinishSwitch has logged the damage
	return list
}

func (in *Installer) verifyRequest(request RestoreRequest) (*fsm.RestoreStatement, api.RestoreProgress, error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.verifyRequestLocked(request)
}

// verifyRequestLocked performs the checks that do not need the state, and returns the statement and its progress. A
// restore to which the node has switched passes, even if it has expired or the operators have changed since.
func (in *Installer) verifyRequestLocked(
	request RestoreRequest,
) (_ *fsm.RestoreStatement, progress api.RestoreProgress, _ error) {
	n, accepted := in.Survivor.Node, in.readRestores()
	// The position is read first, because the log can deliver the restored state at any time.
	reached := in.Survivor.recordedPosition().Incarnation
	if restore := accepted.find(request.Statement); restore != nil && in.hasSwitchedLocked(restore) {
		return restore.statement, api.RestoreProgress{Staged: true, Switched: true}, nil
	}
	if n.Err() != nil || n.Context().Err() != nil {
		return nil, progress, replog.ErrClosed // another node may own the data directory by now
	}
	statement, err := in.verifySignatures(request)
	if err != nil {
		return nil, progress, err
	}
	if err := statement.CheckTime(n.Now()); err != nil {
		return nil, progress, err
	}
	if !hasListedKey(n, statement) {
		return nil, progress, restoreRefusal(fsm.NotAllowed,
			"the restore does not list this node with its current key: start the restore again")
	}
	if err := checkIncarnationIsUnused(statement, request.Statement, accepted, reached); err != nil {
		return nil, progress, err
	}
	progress.Staged = in.staged != nil && in.staged.statement == string(request.Statement)
	return statement, progress, nil
}

// hasSwitchedLocked reports whether the node has the log of restore. A node that is slow to switch may receive that log
// from the restored cluster's leader instead.
func (in *Installer) hasSwitchedLocked(restore *acceptedRestore) bool {
	return restore.Phase == phaseSwitched || slices.Equal(in.switched, restore.Signed.Statement) ||
		in.Survivor.Node.View().Incarnation() == restore.statement.Incarnation
}

// verifySignatures returns the statement if enough of the operators that this node trusts have signed it.
func (in *Installer) verifySignatures(request RestoreRequest) (*fsm.RestoreStatement, error) {
	n := in.Survivor.Node
	if !isBlank(n) {
		return request.verify(in.PinnedOperators.NewestIn(n.View()))
	}
	unverified, err := fsm.ParseRestoreStatement(request.Statement)
	if err != nil {
		return nil, err
	}
	trusted := request.SetupOperators
	if len(trusted.Operators) == 0 {
		return nil, n.NotJoinedError()
	}
	if trusted.Cluster == (dkek.ClusterID{}) {
		trusted.Cluster = unverified.Cluster
	}
	return fsm.VerifyRestoreStatement(trusted, request.Statement, filterApprovals(trusted, request.Approvals))
}

// hasListedKey reports whether statement lists the node, with a key that it uses or is about to use.
func hasListedKey(n *local.Node, statement *fsm.RestoreStatement) bool {
	listed, isListed := statement.Node(n.ID())
	identity, fingerprint := n.Identity(), fsm.FingerprintOf(listed.Public)
	isNextKey := identity.NextKey != nil && fingerprint == identity.NextKey.Fingerprint
	return isListed && (fingerprint == identity.Key.Fingerprint || isNextKey)
}

// checkIncarnationIsUnused returns an error if the node has reached the statement's incarnation, or has accepted
// another statement for it. Two such statements may start at the same term and index, so Raft would mistake their
// different states for the same one.
func checkIncarnationIsUnused(
	statement *fsm.RestoreStatement, encoded []byte, accepted acceptedRestores, reached uint64,
) error {
	for _, other := range accepted {
		if other.statement.Incarnation == statement.Incarnation && !slices.Equal(other.Signed.Statement, encoded) {
			return restoreRefusal(fsm.Conflict, "this node has accepted another restore for incarnation %d: "+
				"finish that one, or start the restore again", statement.Incarnation)
		}
		if other.Phase == phaseSwitched {
			reached = max(reached, other.statement.Incarnation)
		}
	}
	if reached >= statement.Incarnation {
		return restoreRefusal(fsm.Conflict, "the restore begins incarnation %d, but this node has already reached %d: "+
			"start the restore again", statement.Incarnation, reached)
	}
	return nil
}

// checkStateAgainstPins checks that view, which has passed [fsm.RestoreStatement.CheckState], extends the operators and
// the rules that this node trusts. A node that its administrator has held accepts other ones, because that is consent
// to a return to an older state. The result is the record of the staged restore.
func (in *Installer) checkStateAgainstPins(
	request RestoreRequest, statement *fsm.RestoreStatement, view *fsm.View,
) (*acceptedRestore, error) {
	if err := in.checkSuitsLog(statement, view); err != nil {
		return nil, err
	}
	if err := in.checkLogKeysAreEnabled(view); err != nil {
		return nil, err
	}
	// The request may omit the change that removed its signers, but the state has it.
	cluster, _ := view.Cluster()
	approvals := filterApprovals(cluster.Operators, request.Approvals)
	signed := SignedRestore{Statement: request.Statement, Approvals: approvals}
	if _, err := signed.verify(cluster.Operators); err != nil {
		return nil, err
	}
	signed.Chain = fsm.SignedChangesOf(view).Governs

	const holdHint = "start the restore again, or, to give up what the node has pinned, hold the node first"
	n := in.Survivor.Node
	missingRules := in.Survivor.Rules.KeysMissingRules(view)
	switch {
	case n.IsHeldByAdministrator():
	case isBlank(n) && !hasOperators(view, request.SetupOperators):
		return nil, cause.SetupOperatorsUnknown.Wrap(restoreRefusal(fsm.NotAllowed,
			"the restored cluster has never had the operators with which this node was set up"))
	case !isBlank(n) && !in.extendsPinnedOperators(view):
		return nil, restoreRefusal(fsm.NotAllowed,
			"the restored state is missing operator set %d, which this node has pinned: "+holdHint,
			in.PinnedOperators.Current().Number)
	case len(missingRules) > 0:
		return nil, restoreRefusal(fsm.NotAllowed,
			"the restored state is missing the approval rules that this node has pinned for %.500s: "+holdHint,
			strings.Join(missingRules, ", "))
	}
	return &acceptedRestore{
		Signed: signed, Phase: phaseStaged, FirstStart: in.firstStartRecord(statement, view),
		DroppedRules: missingRules, NextEpoch: cluster.Epoch, KCV: cluster.Proven.KCV, statement: statement,
	}, nil
}

// extendsPinnedOperators reports whether the history of operators in view includes this node's newest set.
func (in *Installer) extendsPinnedOperators(view *fsm.View) bool {
	pinned := in.PinnedOperators.NewestIn(in.Survivor.Node.View())
	for record := range view.OperatorChanges(pinned.Number) {
		return record.Set.Digest() == pinned.Digest()
	}
	return false
}

// hasOperators reports whether any operator set in view has the operators and the threshold of set.
func hasOperators(view *fsm.View, set fsm.OperatorSet) bool {
	for record := range view.OperatorChanges(1) {
		set.Cluster, set.Number = record.Set.Cluster, record.Set.Number
		if set.Digest() == record.Set.Digest() {
			return true
		}
	}
	return false
}

// firstStartRecord returns whom the node must query before it starts with view: the members of view, the members that
// statement gives up, and any others that the node knows of.
func (in *Installer) firstStartRecord(statement *fsm.RestoreStatement, view *fsm.View) recoveryRecord {
	record := recoveryRecord{
		Index: statement.Index, RestoreTerm: statement.Term, PreviousMembers: members.MemberListOf(view).Members,
		Stolen: statement.Stolen,
	}
	known := members.MemberListOf(in.Survivor.Node.View()).Members
	known = append(known, in.Survivor.Members.Directory.OtherMembersAtStart()...)
	// The members that an earlier restore gave up may still continue the old cluster, unless that restore took effect.
	if earlier, _ := readRecoveryRecord(in.Survivor.Node); in.Survivor.recordedPosition().Index <= earlier.Index {
		known = append(known, earlier.PreviousMembers...)
	}
	for _, id := range statement.Lost {
		if removed, ok := view.Removed(id); ok {
			lost := members.MemberIdentity{Node: id, Fingerprint: removed.Fingerprint, Addr: removed.Addr}
			known = append(known, lost)
		}
	}
	for _, m := range known {
		if _, remains := view.Member(m.Node); !remains && !slices.Contains(record.PreviousMembers, m) {
			record.PreviousMembers = append(record.PreviousMembers, m)
			record.Lost = append(record.Lost, m.Node)
		}
	}
	return record
}
