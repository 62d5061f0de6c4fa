package node

import (
	"context"
	"errors"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ErrReopen is the result of [Node.Err] after a restore has stopped the node's Raft log in order to replace it. Call
// [Node.Reopen], or close the node and open it again.
var ErrReopen = local.ErrReopen

// Reopen closes a node that has stopped with [ErrReopen], and returns a new one with the same configuration. The new
// node takes over the open device, the seal secret and the PINs that were entered, so nobody has to supply them again.
//
// If the node has not stopped with ErrReopen or is already closed, Reopen fails and changes nothing. After any other
// error, the node and its device are closed.
func (n *Node) Reopen(ctx context.Context) (*Node, error) {
	seal, err := n.beginReopen()
	if err != nil {
		return nil, err
	}
	defer seal.Wipe()

	err = n.Close(ctx)
	pins := n.device.TakeEnteredPINs() // only now, or a last login could fall back to an outdated PIN
	defer pins.Wipe()
	if err != nil {
		closeErr := closeToken(n.config.Device)
		return nil, errors.Join(err, closeErr)
	}
	config := n.config
	config.OpenDevice = nil // config.Device is still open, and a source such as a file descriptor can be read only once
	return openValidated(ctx, config, secret.StaticSource(seal), pins)
}

// beginReopen makes [Node.Close] leave the device open, and returns a copy of the seal secret.
func (n *Node) beginReopen() (*secret.Bytes, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !errors.Is(n.Err(), ErrReopen) || n.local.Context().Err() != nil {
		return nil, errors.New("node: Reopen requires a node that has stopped with ErrReopen and is not closed")
	}
	n.isReopening = true
	return n.local.CloneSealSecretForReopen(), nil
}

// Installer implements [httpapi.Lifecycle].
func (n apiBackend) Installer() *recovery.Installer { return n.installer }

// SwitchToRestore implements [httpapi.Lifecycle].
func (n apiBackend) SwitchToRestore(ctx context.Context, request recovery.RestoreRequest) (api.RestoreProgress, error) {
	// A node serves requests while it starts, which can take longer than a request may wait.
	const pollInterval = 50 * time.Millisecond
	for !n.mu.TryLock() {
		if !wait.Sleep(ctx, pollInterval) {
			return api.RestoreProgress{}, ctx.Err()
		}
	}
	defer n.mu.Unlock()
	if n.config.Replica == nil {
		return n.installer.Switch(ctx, request)
	}
	return n.installer.SwitchOnHostLog(ctx, request, func(ctx context.Context, cluster dkek.ClusterID) error {
		if err := n.saveClusterID(cluster); err != nil {
			return err
		}
		err := n.enterCluster(ctx, cluster)
		if err != nil {
			n.local.StopWithError(err) // only a start can enter the cluster now
		}
		return err
	})
}

// newSurvivor returns access to what the node has stored. Its rules and shares are not set.
func (n *Node) newSurvivor() *recovery.Survivor {
	survivor := &recovery.Survivor{Node: n.local, Members: n.members, LogDir: n.logDir(), HostReplica: n.hostReplica()}
	if n.config.Memory != nil {
		survivor.MemoryStores = &n.config.Memory.log
	}
	return survivor
}
