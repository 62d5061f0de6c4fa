package recovery

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Restoring a backup as it is would undo every later change, including the removal of an operator or the
// replacement of a stolen node key. The log that contained those changes is usually gone by then. A running
// node therefore records them in files outside its log, which are evidence for a restore.
//
// An operator set is one version of the list of operators and the policy. The sets are numbered, and each
// change is signed by the operators of the preceding set. Package fsm calls these changes "governs".
// A rotation is the replacement of a member's node key. Governs and rotations are the signed changes.

// SignedChangesFile is the name of the file that holds an [fsm.SignedChanges]: the changes of the
// operators and the policy, and the rotations of node keys, each with its signatures.
//
// The file is not sealed. A restore verifies each change before applying it, and checks that the
// resulting history of operator sets includes the one that this node has pinned.
const SignedChangesFile = "later"

// recordRetryInterval is how often a [ChangeRecorder] retries a failed write.
const recordRetryInterval = time.Second

// readSignedChanges reads [SignedChangesFile]. If the file does not exist, the result is empty.
func readSignedChanges(n *local.Node) (*fsm.SignedChanges, error) {
	content, err := n.Files().Read(SignedChangesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return &fsm.SignedChanges{}, nil
	}
	if err != nil {
		return nil, err
	}
	changes, err := fsm.ParseSignedChanges(content)
	if err != nil {
		return nil, fmt.Errorf("the file %q is damaged: %w", SignedChangesFile, err)
	}
	return changes, nil
}

// A ChangeRecorder records the changes that a future restore must not undo. While the node runs, it keeps
// [SignedChangesFile], [knownDevicesFile] and [knownClientsFile] up to date with the replicated state.
type ChangeRecorder struct {
	node *local.Node

	mu           sync.Mutex     // guards lastRecorded, and serialises updates of SignedChangesFile
	lastRecorded changeCounters // counters of the last state whose signed changes were recorded
}

// changeCounters are compared to detect that a state may have new signed changes.
type changeCounters struct {
	operatorSet       uint64 // number of the last verified operator set
	membershipChanges uint64 // count of membership changes, which include rotations
}

// NewChangeRecorder returns a ChangeRecorder for n. Call [ChangeRecorder.Start] to record continuously.
func NewChangeRecorder(n *local.Node) *ChangeRecorder { return &ChangeRecorder{node: n} }

// Start starts the goroutines that update the files. They run until the node closes.
func (r *ChangeRecorder) Start(membership *local.Membership, operators *approval.PinnedOperators) {
	trackDevices(r.node, membership)
	trackClients(r.node, membership)

	// TableGoverns holds the history of the operators and the policy.
	changed := membership.State.Watch(fsm.TableGoverns, fsm.TableMembers)
	r.node.StartChangeLoop(changed, recordRetryInterval, func(context.Context) {
		view := r.node.View()
		cluster, ok := view.Cluster()
		if !ok {
			return
		}
		// A malicious leader can forge the state, so its operator set must have been verified.
		if _, isPinned := operators.Lookup(cluster.Operators.Ref()); isPinned {
			r.RecordSignedChanges(view, cluster.Operators.Number)
		}
	})
}

// RecordSignedChanges adds the signed changes in view to [SignedChangesFile]. It logs a failure, and the
// next call tries again. It omits the operator sets whose number exceeds lastVerifiedSet, because a forged
// set would stay in the file permanently.
//
// It must be called before a new operator set is pinned, so the node also installs it as a hook of
// [approval.PinnedOperators]. A restore has to bring the backup up to the pinned set, by reapplying the
// recorded changes. If the node pinned a set first and then lost its log, the last change would be missing,
// and an earlier backup could not be restored.
func (r *ChangeRecorder) RecordSignedChanges(view *fsm.View, lastVerifiedSet uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	cluster, _ := view.Cluster()
	current := changeCounters{operatorSet: lastVerifiedSet, membershipChanges: cluster.Changes}
	if r.lastRecorded == current {
		return
	}
	if err := appendSignedChanges(r.node, view, lastVerifiedSet); err != nil {
		r.node.Logger().Error("failed to save the history of operator, policy and node key changes (needed to "+
			"restore older backups), will retry", "reason", err)
		return
	}
	r.lastRecorded = current
}

// appendSignedChanges adds to [SignedChangesFile] those signed changes in view that it does not have yet.
// An unreadable file is overwritten.
//
// Recorded changes are retained even if view does not have them, since view may be an old state while the
// log is being replayed. Only the oldest rotations are dropped, once there are too many.
func appendSignedChanges(n *local.Node, view *fsm.View, lastVerifiedSet uint64) error {
	needsWrite := false
	recorded, err := readSignedChanges(n)
	if err != nil {
		n.Logger().Warn("cannot read the history of operator, policy and node key changes (needed to restore older "+
			"backups); recreating it. Make a new backup, in case this node can no longer restore older ones",
			"reason", err)
		recorded = &fsm.SignedChanges{}
		needsWrite = true
	}
	inState := fsm.SignedChangesOf(view)
	inState.Governs = slices.DeleteFunc(inState.Governs, func(record fsm.OperatorSetRecord) bool {
		return record.Number > lastVerifiedSet
	})

	// Governs lists all operator changes since the cluster was created, so new ones are at the end.
	if count := len(recorded.Governs); len(inState.Governs) > count {
		recorded.Governs = append(recorded.Governs, inState.Governs[count:]...)
		needsWrite = true
	}

	// The state evicts old rotations, so these are matched by content and not by position.
	isRecorded := map[string]bool{}
	for _, rotation := range recorded.Rotations {
		isRecorded[string(rotation.Statement)] = true
	}
	for _, rotation := range inState.Rotations {
		if !isRecorded[string(rotation.Statement)] {
			recorded.Rotations = append(recorded.Rotations, rotation)
			needsWrite = true
		}
	}
	if excess := len(recorded.Rotations) - fsm.MaxMemberChanges; excess > 0 {
		recorded.Rotations = slices.Delete(recorded.Rotations, 0, excess)
	}

	if !needsWrite {
		return nil
	}
	content, err := recorded.Encode()
	if err != nil {
		return err
	}
	return n.Files().Write(SignedChangesFile, content)
}
