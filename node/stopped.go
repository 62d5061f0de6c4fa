package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Stopped is the data folder of a node that does not run. It is open to recover the cluster
// from a lost quorum, or to restore it from a backup. Nothing on which the node would act is
// changed before the operators have signed a plan. Close it before the node is started.
type Stopped struct {
	inner     recovery.StoppedNode
	unlockDir func() // releases the data folder
}

// OpenStopped opens the data folder of a node that is in a cluster and does not run. It
// needs the seal secret. It does not use the device.
func OpenStopped(ctx context.Context, config Config) (_ *Stopped, err error) {
	if err := config.validate(); err != nil {
		return nil, err
	}
	n, err := openNode(config)
	if err != nil {
		return nil, err
	}
	s := &Stopped{recovery.StoppedNode{Node: n.local, Members: n.members, LogDir: n.logDir(), Network: config.Network, ListenAddress: config.Listen},
		n.unlockDir}
	if config.Memory != nil {
		s.inner.MemoryStores = &config.Memory.log
	} else {
		s.unlockDir = func() {
			defer n.unlockDir()
			if err := datadir.RestoreOwner(config.Dir); err != nil {
				n.local.Logger().Error("files in the data folder still belong to root", "reason", err)
			}
		}
	}
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	if s.inner.PinnedOperators, err = n.openIdentity(ctx); err != nil {
		return nil, err
	}
	return s, replog.RecoverInterruptedReplace(n.logDir())
}

var errResealInterrupted = errors.New("node: a reseal was interrupted: start the node, which finishes it, and stop it again")

// openIdentity opens those files that a stopped node needs.
func (n *Node) openIdentity(ctx context.Context) (*approval.PinnedOperators, error) {
	seal, err := secret.ReadKey(ctx, n.config.Seal, "seal secret")
	if err != nil {
		return nil, fmt.Errorf("%w: %w", local.ErrSealed, err)
	}
	n.local.SetSealSecret(seal)
	former, err := readFormerSeal(n.local.Files(), seal)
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

// Close releases the data folder.
func (s *Stopped) Close() error {
	err := s.inner.Close()
	s.unlockDir()
	return err
}
