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
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// stateCopyFile names the file that holds a copy of the replicated state, in fsm's snapshot format. A node that uses
// a host program's log maintains this copy because the host may need a key before it can read that log. Like the
// log, the copy contains only public or encrypted data.
const stateCopyFile = "state"

// stateCopyInterval is how often the copy is rewritten if the state has changed.
const stateCopyInterval = time.Minute

// stateCopy tracks the content of [stateCopyFile].
type stateCopy struct {
	mu       sync.Mutex               // held while writing
	written  atomic.Pointer[fsm.View] // the state in the file, or nil if there is no usable copy
	writeErr atomic.Pointer[error]    // why the last write failed, or nil if it succeeded
}

// position returns the log position of the copy, or zero if there is no copy.
func (c *stateCopy) position() replog.Position {
	if written := c.written.Load(); written != nil {
		return state.ViewPosition(written)
	}
	return replog.Position{}
}

// KeepState saves a copy of the node's current replicated state to disk, separately from the host's log. It is for
// programs that need a key of the cluster to read or write their log, for example because package envelope encrypts
// the entries. It does nothing on a member with its own Raft group, and returns [ErrNoCluster] outside a cluster.
//
// Such a program must follow these rules:
//   - At each start, open the node, then start the log, and then call [Replica.Attach]. The keys in the copy can be
//     used before the log has been read.
//   - Store the wrapped data keys outside the log.
//   - List the keys in [Config.LogKeys]. They cannot have an approval rule, because approvals need the log.
//   - If the cluster requires auditing, configure a required sink on each node. Without one, the node refuses to use
//     the key, so the log cannot start, and auditing cannot be turned off either.
//   - Call KeepState before a member stores data that was encrypted at another member. A node saves the key version
//     automatically before it returns a ciphertext, derived secret or MAC to its own program. It also saves a
//     changed state once a minute, and when it closes.
//   - [HostLog].Leader must report a new leader before that leader's first entry is stored, as [OnRaft] does.
//   - Before deleting a key version, wait for every absent member to return, and rewrap its data keys.
//
// A node normally refuses key operations unless its state was recently confirmed to be current. A read barrier, a
// round trip through the log, confirms that. For the program itself, but not for clients or other nodes, this limit
// on stale state is relaxed as follows:
//   - Until the log is attached, the program may use keys however old the state is.
//   - After that, a key operation first confirms the state with a read barrier, if no barrier has succeeded since
//     the start or within the time that the policy allows.
//   - The barrier may itself need the key. If the log has a leader but the barrier does not succeed within a second,
//     the program may therefore use keys according to the last known state until one succeeds. Such a key may have
//     been disabled in the meantime.
//   - While the log has no leader, the policy's stale-for limit applies to the program too, so a member that was
//     partitioned or removed stops using keys.
func (n *Node) KeepState(context.Context) error {
	if n.config.Replica != nil && n.local.IsMember() {
		// The call suggests that the host's log needs a key. If Config.LogKeys is empty, the node now infers
		// which keys those may be from the host's key operations. See [keys.HostLogKeys].
		n.keys.Load().HostLogKeys.KeepStateCalled.Store(true)
	}
	return n.saveStateCopy()
}

// saveStateCopy writes the state to [stateCopyFile], unless the file is up to date or the node has its own log.
func (n *Node) saveStateCopy() error {
	m, err := n.local.Membership()
	if err != nil {
		return local.ErrNoCluster
	}
	if n.config.Replica == nil { // the node has its own Raft log
		return nil
	}
	n.stateCopy.mu.Lock()
	defer n.stateCopy.mu.Unlock()
	view := m.State.State()
	current := state.ViewPosition(view)
	if !n.stateCopy.position().Before(current) {
		return nil
	}
	// A higher incarnation means that the cluster was restored or recovered after the copy was saved.
	if saved := n.stateCopy.position(); saved.Incarnation != 0 && saved.Incarnation < current.Incarnation {
		if err := n.archiveStateCopy(saved.Incarnation); err != nil {
			return operr.Wrap(err, "archive the local copy of the cluster state")
		}
	}
	return n.writeStateCopyLocked(view)
}

// writeStateCopyLocked writes view to [stateCopyFile], and records the outcome of the write in n.stateCopy.
// The caller must hold n.stateCopy.mu.
func (n *Node) writeStateCopyLocked(view *fsm.View) error {
	var content bytes.Buffer
	if _, err := view.Snapshot().WriteTo(&content); err != nil {
		return operr.Wrap(err, "save the local copy of the cluster state")
	}
	const description = "the copy of the state"
	recordFailure := func(err error) error {
		writeErr := datadir.WrapWriteError(description, err)
		n.stateCopy.writeErr.Store(&writeErr)
		return operr.Wrap(err, "save the local copy of the cluster state")
	}
	if err := datadir.CheckSpace(datadir.DiskUsage(n.config.Dir), description, int64(content.Len())); err != nil {
		return recordFailure(err)
	}
	if err := n.local.Files().Write(stateCopyFile, content.Bytes()); err != nil {
		return recordFailure(err)
	}
	n.stateCopy.written.Store(view)
	n.stateCopy.writeErr.Store(nil)
	return nil
}

// PersistUsedVersion ensures that the copy of the state contains a key version with which the host program has
// encrypted, derived or computed a MAC. The program may need that version to read its log, so it is not enough that the
// version is in the log. ref is NAME or NAME@VERSION.
func (n apiBackend) PersistUsedVersion(ref string, version uint64) error {
	if n.config.Replica == nil {
		return nil
	}
	if saved := n.stateCopy.written.Load(); saved != nil {
		name, _, _ := strings.Cut(ref, "@")
		if key, ok := saved.Key(name); ok {
			if _, ok = saved.Version(key.ID, version); ok {
				return nil
			}
		}
	}
	return n.saveStateCopy()
}

// archiveStateCopy preserves the copy from the given incarnation under another name, because it may contain changes
// that a restore has undone. The node never reads the archived file.
func (n *Node) archiveStateCopy(incarnation uint64) error {
	content, err := n.local.Files().Read(stateCopyFile)
	if err != nil {
		return err
	}
	return n.local.Files().Write(fmt.Sprintf("%s-before-%d", stateCopyFile, incarnation+1), content)
}

// loadStateCopy makes the replica serve the saved copy of the state until the host's log has caught up with it.
// A damaged copy is ignored with a warning, because the log contains the same data.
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
		n.local.Logger().Warn(
			"cannot read the local copy of the cluster state: "+
				"keys are unavailable until the host program attaches its Raft log, which has the same data",
			"file", stateCopyFile, "reason", err)
		return
	}
	n.stateCopy.written.Store(machine.State())
	hostlog.ReplicaState(n.config.Replica.host).SetStandInView(machine.State())
}

func (n *Node) saveStateCopyPeriodically(ctx context.Context) {
	for wait.Sleep(ctx, stateCopyInterval) {
		if err := n.saveStateCopy(); err != nil {
			n.local.Logger().Error("failed to save the local copy of the cluster state, will retry", "reason", err)
		}
	}
}

// persistCurrentState ensures that the node has the current state at its next start, even before it reaches a quorum
// or its host's log. It takes a Raft snapshot or, on a host's log, saves the copy of the state.
func (n *Node) persistCurrentState() error {
	m, err := n.local.Membership()
	if err != nil {
		return err
	}
	if ownRaft, ok := m.Log.(*replog.Raft); ok {
		if err := ownRaft.TakeSnapshot(); !errors.Is(err, raft.ErrNothingNewToSnapshot) {
			return err
		}
	}
	return n.saveStateCopy()
}

// startFormerBlobPurge starts a goroutine that rewrites the snapshot, or the copy of the state, once a rekey has
// dropped the last key that was wrapped under the former DKEK. The old file still contains such wrapped keys.
func (n *Node) startFormerBlobPurge(m *local.Membership) {
	// NotRewrapped counts what is wrapped under the former DKEK alone, and FormerBlobs what is wrapped under both.
	hasFormerBlobs := func(counts fsm.RekeyCounts) bool { return counts.NotRewrapped+counts.FormerBlobs > 0 }
	// The log that was replayed at the start may already have dropped the keys that the snapshot contains.
	restored := m.State.RestoredRekeyCounts()
	needsPurge := restored != nil && hasFormerBlobs(*restored)
	n.local.StartChangeLoop(m.State.Watch(fsm.TableVersions), stateCopyInterval, func(context.Context) {
		if hasFormerBlobs(m.State.State().RekeyCounts()) {
			needsPurge = true
			return
		}
		if !needsPurge {
			return
		}
		if err := n.persistCurrentState(); err != nil {
			n.local.Logger().Warn("failed to replace the snapshot that still contains keys wrapped under the former "+
				"DKEK, will retry", "reason", err)
			return // the next iteration retries
		}
		needsPurge = false
	})
}
