package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// stateCopyFile is a copy of the replicated state in the format of fsm's snapshots. A node on
// a host's log has it, because the host may need a key to read that log. It contains only
// what is also in the log: public or encrypted data.
const stateCopyFile = "state"

// stateCopyInterval is how often the copy is renewed if the state has changed.
const stateCopyInterval = time.Minute

// stateCopy writes the copy.
type stateCopy struct {
	mu       sync.Mutex               // held while writing
	written  atomic.Pointer[fsm.View] // the state in the copy; nil: there is no copy
	writeErr atomic.Pointer[error]    // why the last copy was not written; nil if it was written
}

// position returns that of the copy, or zero if there is none.
func (k *stateCopy) position() replog.Position {
	if written := k.written.Load(); written != nil {
		return state.ViewPosition(written)
	}
	return replog.Position{}
}

// KeepState is for a program whose log cannot be read or written without a key of its
// cluster, for example because package envelope encrypts the entries. It returns when the
// current state of this node is on its disk, separate from that log. A node with its own
// Raft group does not need this: KeepState returns nil at once.
//
// What such a program has to do:
//   - At each start, open the node first, then start the log, and [Replica.Attach] it.
//     Every key in the copy can be used before the log is read.
//   - Keep the wrapped data keys outside the log.
//   - Name the keys in [Config.LogKeys]. They cannot have a rule, since approvals need the log.
//   - If a member needs keys with which another one has encrypted, call KeepState on it
//     before it stores such data. For what a node itself encrypts, derives or
//     authenticates for the program, it keeps the version of the key before it returns.
//     It also keeps its state at most once a minute, after a change, and when it closes.
//   - [HostLog].Leader must name a new leader before its first entry is stored. [OnRaft]
//     does.
//
// What holds then: until the log is attached, the program may use keys whatever the age of
// the state. After that, a use first needs a read barrier if none has passed since the
// start, or for longer than the policy allows. The log may need that use to give a barrier.
// So if the log has a leader and gives none within a second, the program may use keys by
// the last state that this node knows, until a barrier passes. Such a key may have been
// disabled since. Before you delete a version of a key, let each member that was away
// come back, and wrap its data keys again. While the log has no leader, the policy's
// stale-for counts for the program too: a member that was cut off or removed stops using
// keys. All this is only for the program itself, not for clients or other nodes.
func (n *Node) KeepState(context.Context) error {
	if n.config.Replica != nil && n.local.IsMember() {
		n.keys.HostLogKeys.KeepStateCalled.Store(true)
	}
	return n.saveStateCopy()
}

func (n *Node) saveStateCopy() error {
	m, err := n.local.Membership()
	if err != nil {
		return local.ErrNoCluster
	}
	if n.config.Replica == nil {
		return nil
	}
	n.stateCopy.mu.Lock()
	defer n.stateCopy.mu.Unlock()
	view := m.State.State()
	current := state.ViewPosition(view)
	if !n.stateCopy.position().Before(current) {
		return nil
	}
	if saved := n.stateCopy.position(); saved.Incarnation != 0 && saved.Incarnation < current.Incarnation {
		if err := n.archiveStateCopy(saved.Incarnation); err != nil {
			return operr.Wrap(err, "keep the state")
		}
	}
	var content bytes.Buffer
	if _, err := view.Snapshot().WriteTo(&content); err != nil {
		return operr.Wrap(err, "keep the state")
	}
	const what = "the copy of the state"
	err = datadir.CheckSpace(datadir.DiskUsage(n.config.Dir), what, int64(content.Len()))
	if err == nil {
		err = n.local.Files().Write(stateCopyFile, content.Bytes())
	}
	if err != nil {
		writeErr := datadir.WrapWriteError(what, err)
		n.stateCopy.writeErr.Store(&writeErr)
		return operr.Wrap(err, "keep the state")
	}
	n.stateCopy.written.Store(view)
	n.stateCopy.writeErr.Store(nil)
	return nil
}

// persistUsedVersion returns the result of a use when the copy of the state has the version of the
// key, if the program may need that version to read its log: the log has it too, but then
// cannot be read without it.
func (n *Node) persistUsedVersion(caller Caller, use KeyUse, result keys.OperationResult, err error) (KeyUsed, error) {
	neededLater := use.Verb&(fsm.Encrypt|fsm.Derive|fsm.MAC) != 0
	if err != nil || !neededLater || n.config.Replica == nil || caller.Kind != CallerSelf {
		return KeyUsed(result), err
	}
	if saved := n.stateCopy.written.Load(); saved != nil {
		name, _, _ := strings.Cut(use.Key, "@")
		if key, ok := saved.Key(name); ok {
			if _, ok = saved.Version(key.ID, result.Version); ok {
				return KeyUsed(result), nil
			}
		}
	}
	if err := n.saveStateCopy(); err != nil {
		return KeyUsed{}, err
	}
	return KeyUsed(result), nil
}

// archiveStateCopy keeps the copy from before a new incarnation, which may have more than the
// new state. No program reads it.
func (n *Node) archiveStateCopy(incarnation uint64) error {
	content, err := n.local.Files().Read(stateCopyFile)
	if err == nil {
		err = n.local.Files().Write(fmt.Sprintf("%s-before-%d", stateCopyFile, incarnation+1), content)
	}
	return err
}

// loadStateCopy lets the replica show the copy until the host's log has reached the same
// position. A damaged copy is ignored and does no harm, because the log has the same data.
func (n *Node) loadStateCopy() {
	content, err := n.local.Files().Read(stateCopyFile)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	machine := fsm.New()
	if err == nil {
		err = machine.Restore(bytes.NewReader(content))
	}
	if err != nil {
		n.local.Logger().Warn("the copy of the state cannot be read: no key can be used before the host's log is attached", "file", stateCopyFile, "reason", err)
		return
	}
	n.stateCopy.written.Store(machine.State())
	hostlog.ReplicaState(n.config.Replica.host).SetStandInView(machine.State())
}

func (n *Node) saveStateCopyPeriodically(ctx context.Context) {
	for wait.Sleep(ctx, stateCopyInterval) {
		if err := n.saveStateCopy(); err != nil {
			n.local.Logger().Error("the copy of the state could not be written", "reason", err)
		}
	}
}

// persistCurrentState makes the present state the one that this node has at its next start, before it reaches a
// majority or its host's log.
func (n *Node) persistCurrentState() error {
	m, err := n.local.Membership()
	if err != nil {
		return err
	}
	if own, ok := m.Log.(*replog.Raft); ok {
		if err := own.TakeSnapshot(); !errors.Is(err, raft.ErrNothingNewToSnapshot) {
			return err
		}
	}
	return n.saveStateCopy()
}

// startFormerBlobPurge replaces the snapshot or the copy of the state when the last blob under a former DKEK is dropped.
func (n *Node) startFormerBlobPurge(m *local.Membership) {
	needsPurge := false
	n.local.StartChangeLoop(m.State.Watch(fsm.TableVersions), stateCopyInterval, func(context.Context) {
		counts := m.State.State().RekeyCounts()
		if counts.NotRewrapped+counts.FormerBlobs > 0 {
			needsPurge = true
		} else if needsPurge {
			err := n.persistCurrentState()
			if needsPurge = err != nil; needsPurge {
				n.local.Logger().Warn("no snapshot without the keys under the former DKEK was written yet", "reason", err)
			}
		}
	})
}
