package node

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// sealCopyFile has the time when somebody last showed this node a copy of its seal
// secret. It is removed before the secret changes.
const sealCopyFile = "seal-copy"

// CheckSeal compares a copy of the seal secret with the node's own, in constant time, and
// notes that a copy exists: see [Config.SealCopyWanted].
func (n *Node) CheckSeal(copied *hsm.Secret) error {
	n.mu.Lock() // the secret must not change meanwhile
	defer n.mu.Unlock()
	switch {
	case n.local.Context().Err() != nil:
		return replog.ErrClosed
	case n.Sealed() != nil:
		return n.Sealed()
	case !n.local.SealSecretEquals(copied):
		return &api.Error{Code: api.CodeWrongState, Message: "the node is not sealed, and runs under another seal secret than this one: nothing was changed",
			Hint: "to seal it under a new one: nodectl device reseal"}
	}
	if _, err := n.local.Files().Read(resealFile); !errors.Is(err, fs.ErrNotExist) { // the copy may be of the former secret
		return &api.Error{Code: api.CodeConflict, Message: "a change of the seal secret was begun and is not finished: the date of this copy was not noted",
			Hint: "repeat nodectl device reseal with the same two secrets, and then this with a copy of the new one"}
	}
	now := n.local.Now().UTC()
	if err := n.saveSealCopyTime(&now); err != nil {
		return operr.Wrap(err, "this is the node's seal secret, but the date of the check could not be stored")
	}
	n.local.Logger().Info("a copy of the seal secret was checked")
	n.device.RequestProbe() // this reports how the secret is kept
	return nil
}

// saveSealCopyTime stores when a copy was last checked; nil: never.
func (n *Node) saveSealCopyTime(at *time.Time) error {
	if at == nil {
		return nil
	}
	if err := n.local.Files().Write(sealCopyFile, at.AppendFormat(nil, time.RFC3339)); err != nil {
		return err
	}
	n.sealCopyVerifiedAt.Store(at)
	return nil
}

// loadSealCopyTime reads when a copy was last checked. If the date cannot be read, no copy was.
func (n *Node) loadSealCopyTime() error {
	content, err := n.local.Files().Read(sealCopyFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("node: %s: %w", sealCopyFile, err)
	}
	if at, err := time.Parse(time.RFC3339, string(content)); err == nil {
		n.sealCopyVerifiedAt.Store(&at)
	}
	return nil
}

// clearSealCopyTime removes the date. Call it before the secret changes.
func (n *Node) clearSealCopyTime() error {
	n.sealCopyVerifiedAt.Store(nil)
	return n.local.Files().Remove(sealCopyFile)
}

// sealWeaknesses returns why the seal secret is not kept safely, for the other members; "" if it is.
func (n *Node) sealWeaknesses() string {
	var parts []string
	if n.config.SealCopyWanted && n.sealCopyVerifiedAt.Load() == nil {
		hint := ""
		if n.config.Socket != "" {
			hint = ": nodectl --addr unix:" + n.config.Socket + " seal check COPY"
		}
		parts = append(parts, "no copy of it was ever checked"+hint)
	}
	if n.config.SealWeakness != "" {
		parts = append(parts, n.config.SealWeakness)
	}
	joined := strings.Join(parts, local.SealWeaknessSeparator)
	return strings.ToValidUTF8(joined[:min(len(joined), fsm.MaxShortTextLen)], "") // a longer text is refused
}
