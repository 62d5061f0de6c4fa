package node

import (
	"context"
	"errors"
	"io/fs"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// Check is a dry run of [Open]. It returns the error with which Open would reject the configuration or the node's
// own files in Dir. If the seal secret cannot be fetched or is wrong, the error matches [ErrSealed]. That is checked
// after the configuration.
//
// Check changes nothing, and can be called while the node is running. It does not open the device or the log, and
// does not contact other members. Use [Config.Available] to check the addresses.
func (c Config) Check(ctx context.Context) error {
	if err := c.validate(); err != nil || c.Memory != nil {
		return err
	}
	n := newNode(c, datadir.DryRun{Dir: datadir.Dir(c.Dir)})
	defer n.local.Close()
	if err := n.local.CheckNotRemoved(); err != nil {
		return err
	}

	if _, err := n.local.Files().Read(local.IdentityFile); errors.Is(err, fs.ErrNotExist) {
		// This would be the first start, so any well-formed seal secret is acceptable.
		if err := checkNoNodeFiles(n.local.Files(), approval.OperatorsFile, members.MemberListFile); err != nil {
			return err
		}
		seal, err := secret.ReadKey(ctx, c.Seal, "seal secret")
		if err != nil {
			return n.local.MarkSealed(err)
		}
		seal.Wipe()
		return nil
	} else if err != nil {
		return err
	}
	defer n.local.WipeSealSecret()
	pins, err := n.openIdentity(ctx)
	if errors.Is(err, local.ErrNoCluster) || errors.Is(err, errResealInterrupted) {
		return nil // neither condition makes Open fail
	}
	if err != nil {
		return err
	}
	releases, err := share.OpenReleaseJournal(n.local)
	if err != nil {
		return err
	}
	if _, err := share.Open(n.local, pins, releases); err != nil {
		return err
	}
	_, err = approval.LoadPinnedRules(pins)
	return err
}
