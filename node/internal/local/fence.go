package local

import (
	"errors"
	"fmt"
	"io/fs"
)

// When a cluster has lost its majority, the operators can recover it from the surviving members and
// declare the others lost. A lost node may later turn out to be running after all. Once it has verified
// that the recovered cluster runs without it, the node fences itself: it refuses key operations and
// changes, but retains its data so that keys can be rescued from it. Package recovery performs the
// verification.

// FencedFile is the name of an empty file whose existence records that the node is fenced.
const FencedFile = "fenced"

// ErrFenced is the error with which a fenced node refuses key operations, proposals and erasures.
var ErrFenced = errors.New("node: this node is fenced: the operators declared it lost, " +
	"and the recovered cluster runs without it")

// FencedErr returns [ErrFenced] if this node is fenced, and nil otherwise.
//
// A fenced node does not learn of revocations in the recovered cluster, so it must not use keys,
// propose commands or release shares. It may hold the only copy of a key whose creation was
// acknowledged, so it must not erase anything either. It still takes part in its old Raft group,
// because taking a backup of that group's state requires a majority.
func (n *Node) FencedErr() error {
	if n.fenced.Load() {
		return ErrFenced
	}
	return nil
}

// Fence fences this node and creates [FencedFile]. It is idempotent. If the file cannot be written,
// the node is fenced only until it restarts, and the caller should retry.
func (n *Node) Fence() error {
	wasFenced := n.fenced.Swap(true)
	if !wasFenced {
		n.Logger().Error("key operations and changes are refused from now on; see docs/repair/restore.md#if-the-lost-nodes-return",
			"reason", ErrFenced)
	}
	if _, err := n.Files().Read(FencedFile); err == nil {
		return nil // an earlier call has created the file
	}
	return n.Files().Write(FencedFile, nil)
}

// Unfence lets this node use keys again. The caller must have removed [FencedFile].
func (n *Node) Unfence() { n.fenced.Store(false) }

// LoadFence fences the node if [FencedFile] exists, so that a restart does not lift the fence. It
// must be called before [Node.EnterCluster].
func (n *Node) LoadFence() error {
	_, err := n.Files().Read(FencedFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: read the file %q: %w", FencedFile, err)
	}
	n.fenced.Store(true)
	n.Logger().Error("key operations and changes are refused; see docs/repair/restore.md#if-the-lost-nodes-return", "reason", ErrFenced)
	return nil
}
