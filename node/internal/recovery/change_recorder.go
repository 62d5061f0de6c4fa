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
// node therefore records them in files outside its log, and a restore reapplies them to the backup.
//
// An operator set is one version of the list of operators and the policy. The sets are numbered, and each
// change is signed by the operators of the preceding set. The code calls these changes "governs".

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

	mu sync.Mutex // guards lastRecorded, and serialises updates of SignedChangesFile

	// lastRecorded identifies the last state whose signed changes were recorded. It holds the number of
	// that state's last verified operator set, and its count of membership changes, which include the
	// rotations of node keys.
	lastRecorded [2]uint64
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
// next call tries again. It omits the operator sets after the number lastVerified, because a forged one
// would stay in the file permanently.
//
// It must be called before a new operator set is pinned, so the node also installs it as a hook of
// [approval.PinnedOperators]. A restore has to bring the backup up to the pinned set, by reapplying the
// recorded changes. If the node pinned a set first and then lost its log, the last change would be missing,
// and the node could not plan the restore of an earlier backup.
func (r *ChangeRecorder) RecordSignedChanges(view *fsm.View, lastVerified uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	cluster, _ := view.Cluster()
	current := [2]uint64{lastVerified, cluster.Changes}
	if r.lastRecorded == current {
		return
	}
	if err := appendSignedChanges(r.node, view, lastVerified); err != nil {
		r.node.Logger().Error("the changes that a restore of an older backup needs cannot be written", "reason", err)
		return
	}
	r.lastRecorded = current
}

// appendSignedChanges adds to [SignedChangesFile] those signed changes in view that it does not have yet.
// An unreadable file is overwritten.
//
// Recorded changes are retained even if view does not have them, since view may be an old state while the
// log is being replayed. Only the oldest rotations are dropped, once there are too many.
func appendSignedChanges(n *local.Node, view *fsm.View, lastVerified uint64) error {
	needsWrite := false
	recorded, err := readSignedChanges(n)
	if err != nil {
		n.Logger().Warn("the changes that a restore of an older backup needs are written anew", "reason", err)
		recorded = &fsm.SignedChanges{}
		needsWrite = true
	}
	inState := fsm.SignedChangesOf(view)
	inState.Governs = slices.DeleteFunc(inState.Governs, func(record fsm.OperatorSetRecord) bool {
		return record.Number > lastVerified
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

// applySignedChanges returns a copy of backup with later signed changes applied, and the changes that
// took effect.
//
// It is called in two situations:
//
//   - To make a plan. planned and statement are nil, and it applies the changes that this node has recorded.
//   - To check an existing plan. planned and statement come from that plan, and it applies planned. It fails
//     if the plan omits a change that this node has recorded, because the restore would then reinstate old
//     operators, an old policy or an old node key.
//
// If this node's record is unreadable, that is logged, and the record counts as empty.
func (s *StoppedNode) applySignedChanges(
	backup *fsm.Backup, planned *fsm.SignedChanges, statement *fsm.RecoverStatement,
) (*fsm.Backup, *fsm.SignedChanges, error) {
	recorded, err := readSignedChanges(s.Node)
	if err != nil {
		s.Node.Logger().Warn("this node cannot tell which changes were signed after the backup", "reason", err)
		recorded = &fsm.SignedChanges{}
	}
	if statement == nil {
		return backup.WithSignedChanges(recorded, s.Node.ID())
	}

	updated, applied, err := backup.WithSignedChanges(planned, statement.Node)
	if err != nil {
		return nil, nil, err
	}
	// Any recorded change that still has an effect on the result is one that the plan omits.
	_, omitted, err := updated.WithSignedChanges(recorded, statement.Node)
	if err != nil {
		return nil, nil, err
	}
	if len(omitted.Governs)+len(omitted.Rotations) > 0 {
		return nil, nil, errors.New(
			"the plan lacks changes of the operators, of the policy or of a member's key that this node knows: " +
				"make the plan at this node")
	}
	return updated, applied, nil
}
