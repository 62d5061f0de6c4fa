package node

import (
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// A node encrypts its private files under its seal secret. If only the node's machine stores that secret, losing
// the machine makes the files unreadable, so operators store a backup copy elsewhere. This file verifies such a
// copy, and produces the status warning for a node whose copy has never been verified.

// sealCopyFile records when [Node.CheckSeal] last verified a copy of the seal secret. The file is removed
// before the secret changes.
const sealCopyFile = "seal-copy"

// CheckSeal verifies a backup copy of the seal secret. It compares the copy with the node's secret in constant
// time and, if they match, records the time of the check: see [Config.SealCopyWanted]. It fails if the node is
// sealed or a reseal (a change of the secret) is unfinished.
func (n *Node) CheckSeal(copied *hsm.Secret) error {
	n.mu.Lock() // the secret must not change meanwhile
	defer n.mu.Unlock()
	switch {
	case n.local.Context().Err() != nil:
		return replog.ErrClosed
	case n.Sealed() != nil:
		return n.Sealed()
	case !n.local.SealSecretEquals(copied):
		return &api.Error{Code: api.CodeWrongState,
			Message: "the supplied secret does not match the seal secret of this node, which is already unsealed: " +
				"nothing was changed",
			Hint: hints.For(cause.SealSecretDiffers)}
	}

	// resealFile exists during an unfinished reseal. A matching copy may then be of the secret that is being replaced.
	if _, err := n.local.Files().Read(resealFile); !errors.Is(err, fs.ErrNotExist) {
		return &api.Error{Code: api.CodeConflict,
			Message: "the check of this copy was not recorded, because a change of the seal secret is unfinished",
			Hint:    hints.For(cause.ResealUnfinished)}
	}
	now := n.local.Now().UTC()
	if err := n.saveSealCopyTime(&now); err != nil {
		return operr.Wrap(err, "the copy matches the node's seal secret, but the date of the check could not be stored")
	}
	n.local.Logger().Info("verified a backup copy of the seal secret")
	// Update the status warning. The node publishes sealWeaknesses in the report that follows a probe of its device.
	n.device.RequestProbe()
	return nil
}

// saveSealCopyTime persists the time at which a copy was last verified. It does nothing if at is nil.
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

// loadSealCopyTime reads sealCopyFile. If the file is missing or malformed, no copy counts as verified.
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

// clearSealCopyTime discards the record of the verified copy. It must be called before the secret changes.
func (n *Node) clearSealCopyTime() error {
	n.sealCopyVerifiedAt.Store(nil)
	return n.local.Files().Remove(sealCopyFile)
}

// sealWeaknesses describes what is unsafe about the way the seal secret is stored, or returns "" if nothing
// is known to be. The text is published to the other members.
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
		parts = append(parts, safety.WithSoleShare(n.config.SealWeakness, n.shares.SoleShare(n.local.View())))
	}
	joined := strings.Join(parts, local.SealWeaknessSeparator)
	// The replicated state rejects a longer text. ToValidUTF8 drops a character that the truncation has split.
	return strings.ToValidUTF8(joined[:min(len(joined), fsm.MaxShortTextLen)], "")
}
