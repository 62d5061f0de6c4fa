package node

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Stopped provides offline access to the data directory of a node that is not running. Use it to recover a
// cluster that has lost its quorum, or to restore a cluster from a backup. No data on which the node acts is
// changed until the operators have signed a recovery plan. Close it before starting the node.
type Stopped struct {
	inner     recovery.StoppedNode
	unlockDir func() // releases the lock on the data directory
}

// OpenStopped opens and locks the data directory of a cluster member that is not running. It requires the seal
// secret, but does not use the device.
func OpenStopped(ctx context.Context, config Config) (_ *Stopped, err error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	n, err := openNode(config)
	if err != nil {
		return nil, err
	}
	backupDir := config.Backups.Dir
	if backupDir == "" && config.Dir != "" {
		if _, err := os.Stat(config.defaultBackupDir()); err == nil {
			backupDir = config.defaultBackupDir()
		}
	}
	s := &Stopped{
		inner: recovery.StoppedNode{Node: n.local, Members: n.members, LogDir: n.logDir(),
			BackupDir: backupDir, Network: config.Network, ListenAddress: config.Listen},
		unlockDir: n.unlockDir,
	}
	if config.Memory != nil { // the node stores its data in memory instead of a directory
		s.inner.MemoryStores = &config.Memory.log
	} else {
		// If the recovery runs as root, it creates files that the node's own user cannot read. Restore their
		// owner before unlocking.
		s.unlockDir = func() {
			defer n.unlockDir()
			if err := datadir.RestoreOwner(config.Dir); err != nil {
				n.local.Logger().Error("failed to restore the owner of files in the data directory: "+
					"use chown on those that still belong to root", "reason", err)
			}
		}
	}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	if s.inner.PinnedOperators, err = n.loadForRecovery(ctx); err != nil {
		return nil, err
	}
	// A recovery replaces the log directory, and an earlier one may have crashed partway through that.
	return s, replog.RecoverInterruptedReplace(n.logDir())
}

var errResealInterrupted = errors.New(
	"node: a reseal was interrupted: start the node with the new seal secret to complete it, " +
		"then stop the node and try again")

// loadForRecovery loads what offline recovery needs: the seal secret, the node's identity, the member list and the
// pinned operators, which it returns.
func (n *Node) loadForRecovery(ctx context.Context) (*approval.PinnedOperators, error) {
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

// Close releases the lock on the data directory.
func (s *Stopped) Close() error {
	err := s.inner.Close()
	s.unlockDir()
	return err
}
