package local

import (
	"errors"
	"fmt"
	"io/fs"
)

// FencedFile is an empty file that exists on a node that is fenced.
const FencedFile = "fenced"

// ErrFenced is returned for key operations, changes and erasures on a node that a recovery has declared lost.
var ErrFenced = errors.New("node: this node is fenced: the operators declared it lost, " +
	"and the recovered cluster runs without it")

// FencedErr returns [ErrFenced] if this node has verified that a recovered cluster runs without it, and otherwise nil.
//
// A fenced node misses the recovered cluster's revocations, so it must not use keys, propose commands or release
// shares. It may hold the only copy of an acknowledged key, so it must not erase anything either. It still takes part
// in Raft, because a backup needs a majority.
func (n *Node) FencedErr() error {
	if n.fenced.Load() {
		return ErrFenced
	}
	return nil
}

// Fence fences this node and persists that. If the file cannot be written, the node is fenced only until it restarts,
// and the caller should retry.
func (n *Node) Fence() error {
	if !n.fenced.Swap(true) {
		n.Logger().Error("key operations and changes are refused from now on", "reason", ErrFenced)
	}
	if _, err := n.Files().Read(FencedFile); err == nil {
		return nil
	}
	return n.Files().Write(FencedFile, nil)
}

// LoadFence restores the fence after a restart. It must be called before the node enters its cluster.
func (n *Node) LoadFence() error {
	_, err := n.Files().Read(FencedFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: read the file %q: %w", FencedFile, err)
	}
	n.fenced.Store(true)
	n.Logger().Error("key operations and changes are refused", "reason", ErrFenced)
	return nil
}
