package local

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// HeldFile is the name of an empty file whose existence makes a member start without Raft, and wait for a restore.
// Removing the file takes effect at the next start.
const HeldFile = "held"

// ErrHeld is the error with which a held node refuses everything that requires the replicated state.
var ErrHeld = errors.New("node: this node is held: it runs without Raft, and serves no key until it is restored")

// HeldErr returns an error that matches [ErrHeld] if the node runs without Raft, and nil otherwise.
func (n *Node) HeldErr() error {
	if err := n.held.Load(); err != nil {
		return *err
	}
	return nil
}

// IsHeldByAdministrator reports whether [Node.LoadHold] has found [HeldFile].
func (n *Node) IsHeldByAdministrator() bool { return n.HeldErr() == ErrHeld }

// HoldForUnusableLog marks the node as held until it closes, because opening its log has failed with err.
func (n *Node) HoldForUnusableLog(err error) {
	// The verb %.0w wraps ErrHeld without printing its message.
	n.held.Store(new(fmt.Errorf("%w. This node therefore runs without Raft, and serves no key. %s%.0w",
		err, hints.For(cause.LogUnusable), ErrHeld)))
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
	n.held.Store(new(ErrHeld))
	return nil
}
