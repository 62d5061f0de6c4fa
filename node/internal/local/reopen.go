package local

import (
	"errors"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrReopen stops a node whose Raft log a restore has closed. The node continues once its owner has reopened it.
var ErrReopen = errors.New("node: a restore has stopped this node's Raft log: reopen the node")

// CloneSealSecretForReopen returns a copy of the seal secret, for the node that replaces this one after [ErrReopen].
// The caller must wipe it. Components must use [Node.DeriveBox] instead.
func (n *Node) CloneSealSecretForReopen() *secret.Bytes { return n.sealSecret.Load().Clone() }
