package local

import (
	"errors"
	"fmt"
	"io/fs"
)

// HeldFile is the name of an empty file whose existence makes a member start without Raft, and wait for a restore.
// Removing the file takes effect at the next start.
const HeldFile = "held"

// ErrHeld is the error with which a held node refuses everything that requires the replicated state.
var ErrHeld = errors.New("node: this node is held: it runs without Raft, and serves no key until it is restored")

// HeldErr returns [ErrHeld] if [Node.LoadHold] has found [HeldFile], and nil otherwise.
func (n *Node) HeldErr() error {
	if n.held.Load() {
		return ErrHeld
	}
	return nil
}

// LoadHold marks the node as held if [HeldFile] exists. [Node.EnterCluster] must not be called on a held node.
func (n *Node) LoadHold() error {
	_, err := n.Files().Read(HeldFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: read the file %q: %w", HeldFile, err)
	}
	n.held.Store(true)
	return nil
}
