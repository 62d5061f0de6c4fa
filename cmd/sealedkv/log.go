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

// raftTimeout is how long an entry waits for a place in Raft's queue, and a peer for an answer.
const raftTimeout = 5 * time.Second

// replicatedLog is the database's one Raft group.
type replicatedLog struct {
	raft        *raft.Raft
	store       *raftboltdb.BoltStore
	transport   node.RaftTransport
	barrierTerm atomic.Uint64 // the newest term in which a barrier has passed here
}

// listen returns a transport that guards heartbeats and sends one request at a time: see [node.OnRaft].
func listen(address string) (node.RaftTransport, error) {
	settings := &raft.NetworkTransportConfig{MaxPool: 3, MaxRPCsInFlight: 1, Timeout: raftTimeout}
	transport, err := raft.NewTCPTransportWithConfig(address, nil, settings)
	if err != nil {
		return nil, err
	}
	return node.GuardHeartbeats(transport), nil
}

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
	// Without these options an old file gets slow, and a second process waits for ever.
	options := &bbolt.Options{Timeout: time.Second, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType}
	l.store, err = raftboltdb.New(raftboltdb.Options{Path: filepath.Join(dir, "log.db"), BoltOptions: options})
	if errors.Is(err, bbolterrors.ErrTimeout) {
		return nil, fmt.Errorf("%s is in use by another process: stop that first", c.dir)
	}
	if err != nil {
		return nil, err
	}
	snapshots, err := raft.NewFileSnapshotStore(dir, 2, os.Stderr)
	if err != nil {
		return nil, err
	}
	if l.transport, err = listen(net.JoinHostPort(c.peers[c.name], raftPort)); err != nil {
		return nil, err
	}
	settings := raft.DefaultConfig()
	settings.LocalID = raft.ServerID(c.name) // also the custodian's name, see node.RaftOptions
	settings.LogLevel = "WARN"
	settings.CommitTimeout = 10 * time.Millisecond // how soon followers learn of a commit
	votes := &voteStore{StableStore: l.store}
	if l.raft, err = raft.NewRaft(settings, machine, l.store, votes, snapshots, l.transport); err != nil {
		return nil, err
	}
	l.transport.Attach(l.raft)
	var members raft.Configuration
	for name, address := range c.peers {
		members.Servers = append(members.Servers, raft.Server{ID: raft.ServerID(name), Address: raft.ServerAddress(net.JoinHostPort(address, raftPort))})
	}
	err = l.raft.BootstrapCluster(members).Error()
	if errors.Is(err, raft.ErrCantBootstrap) { // the log exists: check that its members are these
		stored := l.raft.GetConfiguration().Configuration().Servers
		hasUnknown := slices.ContainsFunc(stored, func(s raft.Server) bool { return !slices.Contains(members.Servers, s) })
		// It has none yet if a peer's message came before the bootstrap. The leader sends them.
		if err = nil; hasUnknown || len(stored) > 0 && len(stored) != len(members.Servers) {
			err = fmt.Errorf("--peers: %s was made with other peers, which can never change: %v", c.dir, stored)
		}
	}
	return l, err
}

// readBarrier returns nil if this process leads, and has applied every entry that was acknowledged
// before the call.
func (l *replicatedLog) readBarrier() error {
	term := l.raft.CurrentTerm()
	if l.barrierTerm.Load() != term { // a former leader's last entries may not be applied here yet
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

// leader is the name of the process that leads; "" for none.
func (l *replicatedLog) leader() string {
	_, id := l.raft.LeaderWithID()
	return string(id)
}

func (l *replicatedLog) close() {
	if l.raft != nil {
		l.raft.Snapshot().Error() // the next start has less to read
		l.raft.Shutdown().Error()
	}
	if l.transport != nil {
		l.transport.Close()
	}
	if l.store != nil {
		l.store.Close()
	}
}
