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

// SignedChangesFile has the signed changes of operators and of members' keys ([fsm.SignedChanges]), so that a
// backup from before them can be restored after the log is lost. It is not sealed: a restore
// checks every signature in it, and that it leads to the operators that are pinned.
const SignedChangesFile = "later"

// recordRetryInterval is how often a change is looked for that could not be written before.
const recordRetryInterval = time.Second

// readSignedChanges reads SignedChangesFile. A missing file has no changes.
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

// ChangeRecorder keeps SignedChangesFile, knownDevicesFile and knownClientsFile up to date while the node runs.
type ChangeRecorder struct {
	node *local.Node

	mu           sync.Mutex
	lastRecorded [2]uint64 // the numbers of the last operator set and change of members in the file
}

func NewChangeRecorder(n *local.Node) *ChangeRecorder { return &ChangeRecorder{node: n} }

// Start follows the state until the node ends.
func (k *ChangeRecorder) Start(m *local.Membership, pins *approval.PinnedOperators) {
	trackDevices(k.node, m)
	trackClients(k.node, m)
	k.node.StartChangeLoop(m.State.Watch(fsm.TableGoverns, fsm.TableMembers), recordRetryInterval, func(context.Context) {
		view := k.node.View()
		if cluster, ok := view.Cluster(); ok {
			if _, verified := pins.Lookup(cluster.Operators.Ref()); verified {
				k.RecordSignedChanges(view)
			}
		}
	})
}

// RecordSignedChanges adds the changes of a state to the file. The file must have each change of the operators before the pins do.
// Otherwise a node that lost its log between the two could restore no backup, as each would end before its pinned operators.
func (k *ChangeRecorder) RecordSignedChanges(view *fsm.View) {
	k.mu.Lock()
	defer k.mu.Unlock()
	cluster, _ := view.Cluster()
	now := [2]uint64{cluster.Operators.Number, cluster.Changes}
	if k.lastRecorded == now {
		return
	}
	if err := appendSignedChanges(k.node, view); err != nil {
		k.node.Logger().Error("the changes that a restore of an older backup needs cannot be written", "reason", err)
		return
	}
	k.lastRecorded = now
}

// appendSignedChanges adds a state's changes to SignedChangesFile. It removes none: the state may be an earlier one,
// while the log is being replayed.
func appendSignedChanges(n *local.Node, view *fsm.View) error {
	kept, err := readSignedChanges(n)
	if err != nil {
		n.Logger().Warn("the changes that a restore of an older backup needs are written anew", "reason", err)
		kept = &fsm.SignedChanges{}
	}
	now, changed := fsm.SignedChangesOf(view), err != nil
	if have := len(kept.Governs); len(now.Governs) > have {
		kept.Governs, changed = append(kept.Governs, now.Governs[have:]...), true
	}
	known := map[string]bool{}
	for _, signed := range kept.Rotations {
		known[string(signed.Statement)] = true
	}
	for _, signed := range now.Rotations {
		if !known[string(signed.Statement)] {
			kept.Rotations, changed = append(kept.Rotations, signed), true
		}
	}
	if excess := len(kept.Rotations) - fsm.MaxMemberChanges; excess > 0 {
		kept.Rotations = slices.Delete(kept.Rotations, 0, excess)
	}
	if !changed {
		return nil
	}
	content, err := kept.Encode()
	if err != nil {
		return err
	}
	return n.Files().Write(SignedChangesFile, content)
}

// applySignedChanges returns a backup as it is after the changes that were signed since, and those changes.
// They are the plan's, or if there is no plan those that this node knows. It refuses a plan that
// lacks a change that this node knows: that would bring back former operators, rules or keys.
func (s *StoppedNode) applySignedChanges(b *fsm.Backup, planned *fsm.SignedChanges, by *fsm.RecoverStatement) (*fsm.Backup, *fsm.SignedChanges, error) {
	own, err := readSignedChanges(s.Node)
	if err != nil {
		s.Node.Logger().Warn("this node cannot tell which changes were signed after the backup", "reason", err)
		own = &fsm.SignedChanges{}
	}
	if by == nil {
		return b.WithSignedChanges(own, s.Node.ID())
	}
	next, added, err := b.WithSignedChanges(planned, by.Node)
	if err != nil {
		return nil, nil, err
	}
	_, missing, err := next.WithSignedChanges(own, by.Node)
	if err != nil {
		return nil, nil, err
	}
	if len(missing.Governs)+len(missing.Rotations) > 0 {
		return nil, nil, errors.New("the plan lacks changes of the operators, of the policy or of a member's key that this node knows: " +
			"make the plan at this node")
	}
	return next, added, nil
}
