package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// Check is a dry run of [Open]. It returns the error with which Open would reject the configuration or the node's
// own files in Dir. If the configuration is valid, but the seal secret (which encrypts those files) cannot be fetched
// or is wrong, the error matches [ErrSealed].
//
// Check changes nothing, and can be called while the node is running. It does not open the device or the log, and
// does not contact other members. Use [Config.Available] to check the addresses.
func (c Config) Check(ctx context.Context) error {
	if err := c.validate(); err != nil {
		return err
	}
	if c.Memory != nil {
		return nil // there is no directory to check
	}
	n := newNode(c, datadir.DryRun{Dir: datadir.Dir(c.Dir)})
	defer n.local.Close()
	if err := n.local.CheckNotRemoved(); err != nil {
		return err
	}

	_, err := n.local.Files().Read(local.IdentityFile)
	if errors.Is(err, fs.ErrNotExist) {
		return n.checkNewDataDir(ctx)
	}
	if err != nil {
		return err
	}
	return n.checkExistingDataDir(ctx)
}

// checkNewDataDir checks a data directory without an identity file, which a node creates at its first start.
func (n *Node) checkNewDataDir(ctx context.Context) error {
	// If a member's other files exist, the identity file was lost, and this is not a first start.
	if err := checkNoNodeFiles(n.local.Files(), approval.OperatorsFile, members.MemberListFile); err != nil {
		return err
	}
	// Nothing is encrypted yet, so any well-formed seal secret is acceptable.
	seal, err := secret.ReadKey(ctx, n.config.Seal, "seal secret")
	if err != nil {
		return n.local.MarkSealed(err) // wraps err in ErrSealed
	}
	seal.Wipe()
	return nil
}

// checkExistingDataDir loads the files of a node that has run before, only to find out whether they can be loaded.
func (n *Node) checkExistingDataDir(ctx context.Context) error {
	defer n.local.WipeSealSecret() // loadOwnFiles loads the secret
	operators, err := n.loadOwnFiles(ctx)
	if errors.Is(err, local.ErrNoCluster) || errors.Is(err, errResealInterrupted) {
		return nil // Open accepts a node that is in no cluster yet, or whose change of seal secret was interrupted
	}
	if err != nil {
		return err
	}
	releases, err := share.OpenReleaseJournal(n.local)
	if err != nil {
		return err
	}
	if _, err := share.Open(n.local, operators, releases); err != nil {
		return err
	}
	_, err = approval.LoadPinnedRules(operators)
	return err
}

var errResealInterrupted = errors.New("node: a reseal was interrupted")

// loadOwnFiles loads the seal secret, the node's identity, the member list and the pinned operators,
// which it returns.
func (n *Node) loadOwnFiles(ctx context.Context) (*approval.PinnedOperators, error) {
	seal, err := secret.ReadKey(ctx, n.config.Seal, "seal secret")
	if err != nil {
		return nil, fmt.Errorf("%w: %w", local.ErrSealed, err)
	}
	n.local.SetSealSecret(seal)
	// A former secret exists only while a reseal (a change of the seal secret) is unfinished. The files may then
	// be encrypted under either secret.
	former, err := readFormerSealAtStartup(n.local.Files(), seal)
	if err != nil {
		return nil, err
	}
	if former != nil {
		former.Wipe()
		return nil, errResealInterrupted
	}
	box, err := n.local.DeriveBox(local.NodeKeyPurpose)
	if err != nil {
		return nil, err
	}
	identity, err := local.ReadIdentity(n.local.Files(), box)
	if err != nil {
		return nil, err
	}
	if identity.Cluster == (dkek.ClusterID{}) {
		return nil, local.ErrNoCluster
	}
	n.local.InitIdentity(identity)
	pins, err := approval.LoadPinnedOperators(n.local, approval.Hooks{})
	if err != nil {
		return nil, err
	}
	if err := pins.CheckInitialised(); err != nil {
		return nil, err
	}
	return pins, n.members.Directory.Load()
}
