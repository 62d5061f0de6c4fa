package main

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/keycustodian/keycustodian/node"
)

// raftTimeout limits how long an entry waits to be enqueued in Raft, network I/O with a peer, and the HTTP shutdown.
const raftTimeout = 5 * time.Second

// replicatedLog is the Raft group that the database shares with its custodians, the embedded keycustodian nodes.
type replicatedLog struct {
	raft        *raft.Raft
	store       *raftboltdb.BoltStore
	transport   *raft.NetworkTransport
	barrierTerm atomic.Uint64 // the latest term in which this process completed a Raft barrier
}

// openLog starts Raft with the given state machine. It bootstraps the cluster on the first start, and on later
// starts verifies that the peers have not changed.
func openLog(c config, machine raft.FSM) (_ *replicatedLog, err error) {
	dir := filepath.Join(c.dir, "raft")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	l := &replicatedLog{}
	defer func() {
		if err != nil {
			l.close()
		}
	}()

	// The timeout stops a second process from waiting for the file lock for ever. The freelist options stop the
	// file from becoming slow as it ages.
	options := &bbolt.Options{Timeout: time.Second, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType}
	l.store, err = raftboltdb.New(raftboltdb.Options{Path: filepath.Join(dir, "log.db"), BoltOptions: options})
	if errors.Is(err, bbolterrors.ErrTimeout) {
		return nil, fmt.Errorf("%s is in use by another process: stop that process first", c.dir)
	}
	if err != nil {
		return nil, err
	}
	snapshots, err := raft.NewFileSnapshotStore(dir, 2, os.Stderr) // retain two snapshots
	if err != nil {
		return nil, err
	}
	address := net.JoinHostPort(c.peers[c.name], raftPort)
	if l.transport, err = raft.NewTCPTransport(address, nil, 3 /* maxPool */, raftTimeout, os.Stderr); err != nil {
		return nil, err
	}
	settings := raft.DefaultConfig()
	settings.LocalID = raft.ServerID(c.name) // also the custodian's name, see node.RaftOptions
	settings.LogLevel = "WARN"
	// node.NewRaft is raft.NewRaft with the precautions that the keys require.
	if l.raft, err = node.NewRaft(settings, machine, l.store, l.store, snapshots, l.transport); err != nil {
		return nil, err
	}
	return l, l.bootstrapOrCheckPeers(c)
}

// bootstrapOrCheckPeers bootstraps a cluster of c.peers. If Raft already has state, it instead verifies that the stored
// members match c.peers.
func (l *replicatedLog) bootstrapOrCheckPeers(c config) error {
	var members raft.Configuration
	for name, address := range c.peers {
		members.Servers = append(members.Servers, raft.Server{
			ID: raft.ServerID(name), Address: raft.ServerAddress(net.JoinHostPort(address, raftPort)),
		})
	}
	if err := l.raft.BootstrapCluster(members).Error(); !errors.Is(err, raft.ErrCantBootstrap) {
		return err // nil after a successful bootstrap
	}
	stored := l.raft.GetConfiguration().Configuration().Servers
	hasUnknown := slices.ContainsFunc(stored, func(s raft.Server) bool { return !slices.Contains(members.Servers, s) })
	// The configuration is still empty if a peer's message arrived before the bootstrap. The leader will send it.
	if hasUnknown || (len(stored) > 0 && len(stored) != len(members.Servers)) {
		return fmt.Errorf("--peers cannot be changed: %s was created with the peers %v; "+
			"pass the original names and addresses", c.dir, stored)
	}
	return nil
}

// readBarrier verifies that this process is the leader, and waits until it has applied every entry that was
// acknowledged before the call. A read that follows is therefore not stale.
func (l *replicatedLog) readBarrier() error {
	term := l.raft.CurrentTerm()
	if l.barrierTerm.Load() != term { // the previous leader's last entries may not be applied here yet
		if err := l.raft.Barrier(raftTimeout).Error(); err != nil {
			return err
		}
		l.barrierTerm.Store(term)
	}
	if err := l.raft.VerifyLeader().Error(); err != nil {
		return err
	}
	if l.raft.CurrentTerm() != term {
		return raft.ErrLeadershipLost
	}
	return nil
}

// leader returns the name of the leader, or "" if none is known.
func (l *replicatedLog) leader() string {
	_, id := l.raft.LeaderWithID()
	return string(id)
}

func (l *replicatedLog) close() {
	if l.raft != nil {
		l.raft.Snapshot().Error() // shortens the log replay at the next start
		l.raft.Shutdown().Error()
	}
	if l.transport != nil {
		l.transport.Close()
	}
	if l.store != nil {
		l.store.Close()
	}
}
