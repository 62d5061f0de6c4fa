package raftfsm_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/raftfsm"
	"github.com/keycustodian/keycustodian/transport"
)

type server struct {
	database
	t       *testing.T
	name    string
	raft    *raft.Raft
	node    *node.Node
	onApply atomic.Pointer[func()]
	member  *nodetest.Member
	network *transport.Memory
	cluster *nodetest.Cluster
	logged  logBuffer
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startServers starts a database with a cluster and its key. The first server is the leader.
func startServers(t *testing.T, count int) []*server {
	servers := startBlankServers(t, count)
	var nodes []*node.Node
	for _, s := range servers {
		nodes = append(nodes, s.node)
	}
	servers[0].cluster = nodetest.Begin(t, nodes...)
	servers[0].cluster.Network = servers[0].network
	must(t, servers[0].createKey("rows"))
	return servers
}

// startBlankServers starts a database whose nodes have no cluster.
func startBlankServers(t *testing.T, count int) []*server {
	t.Cleanup(func() { virtualtime.Sleep(2 * time.Minute) })
	machines := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
	var servers []*server
	var transports []*raft.InmemTransport
	for range count {
		m := machines.NewMember()
		address, link := raft.NewInmemTransport(raft.ServerAddress(m.Name))
		for _, other := range transports {
			other.Connect(address, link)
			link.Connect(other.LocalAddr(), other)
		}
		s := &server{t: t, name: m.Name, member: m, network: machines.Network}
		m.Config.Logger = slog.New(slog.NewTextHandler(&s.logged, nil))
		s.rows = &store{}
		s.newRaft = func(f raft.FSM) (_ *raft.Raft, err error) {
			config, logs := raft.DefaultConfig(), raft.NewInmemStore()
			config.LocalID, config.LogLevel = raft.ServerID(m.Name), "OFF"
			s.raft, err = node.NewRaft(config, observedFSM{f.(raft.BatchingFSM), s}, logs, logs, raft.NewInmemSnapshotStore(), link)
			return s.raft, err
		}
		var err error
		s.node, err = s.start(t.Context(), m.Config)
		must(t, err)
		t.Cleanup(func() {
			s.Close(context.Background())
			s.raft.Shutdown().Error()
		})
		if id := raft.ServerID(m.Name); len(servers) == 0 {
			must(t, s.raft.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: id, Address: address}}}).Error())
			<-s.raft.LeaderCh()
		} else {
			must(t, servers[0].raft.AddVoter(id, address, 0, 0).Error())
		}
		servers, transports = append(servers, s), append(transports, link)
	}
	return servers
}

func (s *server) createKey(name string) error {
	_, err := s.node.CreateKey(s.t.Context(), node.KeySpec{Name: name, Type: hsm.AES256})
	return err
}

func (s *server) put(row, value string) {
	s.t.Helper()
	must(s.t, s.set(s.t.Context(), row, []byte(value)))
}

func (s *server) expect(row, want string) {
	s.t.Helper()
	virtualtime.Sleep(time.Second) // followers catch up
	if got, err := s.get(s.t.Context(), row); err != nil || string(got) != want {
		s.t.Errorf("%s at %s is %q, %v; want %q", row, s.name, got, err, want)
	}
}

func (s *server) backup() *bytes.Buffer {
	s.t.Helper()
	var backup bytes.Buffer
	must(s.t, s.Backup(s.t.Context(), &backup))
	return &backup
}

// rotateAndRewrap rotates the key and calls Rewrap. It also waits for the leader's automatic rewrap, which runs
// concurrently and could otherwise store the data key again in the middle of the test.
func (s *server) rotateAndRewrap() {
	s.t.Helper()
	s.rotate()
	if count, err := s.Rewrap(s.t.Context()); count != 1 || err != nil {
		s.t.Fatalf("rewrapped %d data keys: %v", count, err)
	}
	virtualtime.Sleep(200 * time.Millisecond)
}

func (s *server) transferTo(other *server) {
	s.t.Helper()
	must(s.t, s.raft.LeadershipTransferToServer(raft.ServerID(other.name), raft.ServerAddress(other.name)).Error())
	virtualtime.Sleep(200 * time.Millisecond)
}

func TestFollowersReadAfterARewrap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		all[0].put("row", "value")
		all[0].rotateAndRewrap()
		must(t, clustertest.ErrOf(all[0].node.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "rows@1"})))
		all[1].expect("row", "value")
		if err := all[2].set(t.Context(), "row", nil); !errors.Is(err, raft.ErrNotLeader) {
			t.Errorf("a write at a follower: %v", err)
		}
	})
}

func TestARestoreBetweenSealAndPropose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a := all[0]
		backup := a.backup()
		sealed, err := a.Seal(t.Context(), []byte("value"), []byte("row"))
		must(t, err)
		must(t, a.RestoreBackup(t.Context(), backup))
		_, err = a.Propose(t.Context(), setEntry("row", sealed), sealed)
		if !errors.Is(err, envelope.ErrNoDataKey) || a.rows.get("row") != nil {
			t.Errorf("a value without its data key: %v", err)
		}
		a.put("row", "again")
		all[1].expect("row", "again")
	})
}

func TestAFollowerWhoseDataKeyARestoreRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a, b := all[0], all[1]
		backup := a.backup()
		a.put("before", "value")
		a.transferTo(b)
		must(t, b.RestoreBackup(t.Context(), backup))
		virtualtime.Sleep(time.Second)
		b.transferTo(a)
		a.put("since", "value")
		b.expect("since", "value")
		if a.rows.get("before") != nil {
			t.Error("the backup was not restored")
		}
	})
}

func TestARestoreBetweenWrapAndStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "value")
		backup := a.backup()
		a.rotateAndRewrap()
		keys, id := raftfsm.StoreOf(a.FSM), [16]byte(a.rows.get("row")[1:])
		wrapped, err := keys.Get(t.Context(), id)
		must(t, err)
		must(t, a.RestoreBackup(t.Context(), backup))
		if keys.Put(t.Context(), id, wrapped) == nil {
			t.Error("a data key was stored under a version that the restore discarded")
		}
	})
}

func TestADamagedBackupIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		backup := a.backup().Bytes()
		a.put("row", "new")
		files := [][]byte{nil, []byte("a,b\n"), []byte("{\"Size\":-1}\n"), backup[:len(backup)-32]}
		for i := 0; i < len(backup); i += 23 {
			flipped := bytes.Clone(backup)
			flipped[i] ^= 1
			files = append(files, flipped, backup[:i])
		}
		for i, file := range files {
			restoreErr := a.RestoreBackup(t.Context(), bytes.NewReader(file))
			loadErr := a.LoadBackup(t.Context(), bytes.NewReader(file))
			if !errors.Is(restoreErr, raftfsm.ErrDamaged) || !errors.Is(loadErr, raftfsm.ErrDamaged) {
				t.Fatalf("file %d: restore: %v; load: %v", i, restoreErr, loadErr)
			}
		}
		a.expect("row", "new")
	})
}

func TestABackupOfAnotherClusterIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, other := startServers(t, 1)[0], startServers(t, 1)[0]
		a.put("row", "own")
		other.put("row", "foreign")
		if err := a.RestoreBackup(t.Context(), other.backup()); !errors.Is(err, raftfsm.ErrOtherCluster) {
			t.Errorf("restore: %v", err)
		}
		if err := a.LoadBackup(t.Context(), other.backup()); !errors.Is(err, envelope.ErrOpen) {
			t.Errorf("load under a different key of the same name: %v", err)
		}
		a.expect("row", "own")
		blank := startBlankServers(t, 1)[0]
		must(t, blank.RestoreBackup(t.Context(), other.backup()))
		if err := blank.RestoreBackup(t.Context(), a.backup()); !errors.Is(err, raftfsm.ErrOtherCluster) {
			t.Errorf("restore at a node that has not joined the log's cluster: %v", err)
		}
	})
}

func TestABackupWithoutAClusterCanOnlyBeLoaded(t *testing.T) {
	testtier.Long(t)
	synctest.Test(t, func(t *testing.T) {
		a := startBlankServers(t, 1)[0]
		_, err := a.Propose(t.Context(), setEntry("row", []byte("plain")))
		must(t, err)
		backup := a.backup().Bytes()
		must(t, a.RestoreBackup(t.Context(), bytes.NewReader(backup))) // there are no keys to lose yet
		nodetest.Begin(t, a.node)
		_, err = a.node.CreateKey(t.Context(), node.KeySpec{Name: "rows", Type: hsm.RSA2048})
		must(t, err)
		a.put("row", "sealed")
		if err := a.RestoreBackup(t.Context(), bytes.NewReader(backup)); !errors.Is(err, raftfsm.ErrOtherCluster) {
			t.Fatalf("a restore that discards every key: %v", err)
		}
		a.expect("row", "sealed")
		must(t, a.LoadBackup(t.Context(), bytes.NewReader(backup)))
		if got := a.rows.get("row"); string(got) != "plain" {
			t.Errorf("loaded %q", got)
		}
		a.rotateAndRewrap()
	})
}

func TestAStoppedNodesStateIsNotLoadedOnOtherServers(t *testing.T) {
	testtier.Long(t)
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a := all[0]
		backup := a.backup() // it has no data keys, so loading it does not use the node
		foreign := startServers(t, 1)[0].raft.Snapshot()
		must(t, foreign.Error())
		_, content, err := foreign.Open()
		must(t, err)
		must(t, a.Restore(content)) // only this server gets an unusable state
		virtualtime.Sleep(time.Second)
		if a.node.Err() == nil {
			t.Fatal("the node has not stopped")
		}
		if a.LoadBackup(t.Context(), backup) == nil {
			t.Error("the stopped node's state was sent to the other servers")
		}
		virtualtime.Sleep(time.Second)
		must(t, all[1].node.Err())
	})
}

func TestLoadingPreservesTheNodesState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := startServers(t, 3)
		a := all[0]
		a.put("row", "old")
		backup := a.backup().Bytes()
		a.put("row", "new")
		var acknowledged []string
		for i := range 10 {
			name, created := fmt.Sprint("key-", i), make(chan error)
			go func() { created <- a.createKey(name) }()
			must(t, a.LoadBackup(t.Context(), bytes.NewReader(backup)))
			if <-created == nil {
				acknowledged = append(acknowledged, name)
			}
			virtualtime.Sleep(time.Second)
		}
		for _, s := range all {
			s.expect("row", "old")
			must(t, s.createKey("at-"+s.name)) // fails at a node that has noticed a rollback
			for _, name := range acknowledged {
				_, err := s.node.Key(t.Context(), name)
				must(t, err)
			}
		}
	})
}

func TestLoadingStartsAgainAfterAConcurrentEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startServers(t, 1)[0]
		a.put("row", "old")
		backup := a.backup().Bytes()
		a.put("row", "new")
		appendEntry := func() { // an entry follows each barrier before the barrier returns
			// Without a timeout, this would deadlock with a restore, during which Raft waits for the FSM.
			a.raft.Apply([]byte("{}"), time.Second)
			time.Sleep(time.Millisecond)
		}
		a.onApply.Store(&appendEntry)
		a.raft.Apply([]byte("{}"), 0)
		err := a.LoadBackup(t.Context(), bytes.NewReader(backup))
		a.onApply.Store(nil)
		if err == nil {
			t.Error("the load discarded concurrent entries")
		}
		a.expect("row", "new")
		must(t, a.LoadBackup(t.Context(), bytes.NewReader(backup)))
		a.expect("row", "old")
	})
}

// observedFSM runs the server's onApply before each batch.
type observedFSM struct {
	raft.BatchingFSM
	server *server
}

func (f observedFSM) ApplyBatch(entries []*raft.Log) []any {
	if hook := f.server.onApply.Load(); hook != nil {
		(*hook)()
	}
	return f.BatchingFSM.ApplyBatch(entries)
}

func TestAnFSMWithoutANodeReturnsErrors(t *testing.T) {
	f := raftfsm.New(&store{}, raftfsm.Config{Key: "rows"})
	_, sealErr := f.Seal(t.Context(), nil, nil)
	_, openErr := f.Open(t.Context(), nil, nil)
	_, rewrapErr := f.Rewrap(t.Context())
	for i, err := range []error{sealErr, openErr, rewrapErr, f.LoadBackup(t.Context(), strings.NewReader(""))} {
		if err == nil {
			t.Errorf("call %d succeeded", i)
		}
	}
	must(t, f.Close(t.Context()))
}
