package replog

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// fastPath passes heartbeats to the heartbeat handler, as raft.NetworkTransport does. The in-memory
// transport ignores that handler.
type fastPath struct {
	raftTransport
	network *sync.Map // of *fastPath, by raft.ServerID
	id      string
	cluster *testCluster
	handle  atomic.Pointer[func(raft.RPC)]
}

// withFastPath returns an option that gives the nodes of one cluster a fastPath.
func withFastPath() func(*RaftConfig) {
	network := &sync.Map{}
	return func(config *RaftConfig) {
		cluster := config.Transport.(*testTransport).cluster
		path := &fastPath{raftTransport: config.Transport, network: network, id: config.ID, cluster: cluster}
		network.Store(raft.ServerID(config.ID), path)
		config.Transport = path
	}
}

func (f *fastPath) SetHeartbeatHandler(handle func(raft.RPC)) { f.handle.Store(&handle) }

func (f *fastPath) AppendEntries(id raft.ServerID, target raft.ServerAddress,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	if request.PrevLogEntry != 0 || len(request.Entries) != 0 || request.LeaderCommitIndex != 0 {
		return f.raftTransport.AppendEntries(id, target, request, response)
	}
	if cut, _ := f.cluster.faults(f.id, string(id)); cut {
		return errLost
	}
	peer, _ := f.network.Load(id)
	select {
	case result := <-peer.(*fastPath).receive(request):
		*response = *result.Response.(*raft.AppendEntriesResponse)
		return nil
	case <-time.After(time.Second):
		return errLost
	}
}

// receive handles a heartbeat on its own goroutine, and returns a channel for the response.
func (f *fastPath) receive(request *raft.AppendEntriesRequest) <-chan raft.RPCResponse {
	response := make(chan raft.RPCResponse, 1)
	go (*f.handle.Load())(raft.RPC{Command: request, RespChan: response})
	return response
}

func headerOf(n *testNode) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(n.id), Addr: []byte(n.peer().Addr)}
}

// The successor's heartbeat reaches a deposed leader that has checked its role and is about to append a command.
func TestADeposedLeaderAppendsNothingInItsSuccessorsTerm(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var beforeAppend atomic.Pointer[func()]
		cluster, a, b, c := threeNodes(t, withFastPath(), func(config *RaftConfig) {
			config.Stamp = func(command []byte, _ time.Time) ([]byte, error) {
				if f := beforeAppend.Swap(nil); f != nil {
					(*f)()
				}
				return command, nil
			}
		})
		_, err := a.propose("before")
		cluster.must(err)
		time.Sleep(time.Second)

		cluster.isolate(a)
		b.campaign(t.Context())
		cluster.leader(b)
		if !a.IsLeader() {
			t.Fatal("the test needs a leader that has not stepped down yet")
		}
		heartbeat := func() {
			request := &raft.AppendEntriesRequest{RPCHeader: headerOf(b), Term: b.raft.CurrentTerm()}
			<-a.config.Transport.(*fastPath).receive(request)
		}
		beforeAppend.Store(&heartbeat)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := a.AppendAsLeader(ctx, []byte("never committed")); err == nil {
			t.Error("the deposed leader acknowledged the command")
		}

		cluster.heal()
		after, err := b.propose("after")
		cluster.must(err)
		cluster.until(func() bool { return min(a.AppliedIndex(), c.AppliedIndex()) >= after.Index })
		for _, n := range []*testNode{a, b, c} {
			if got, want := n.state.values(), []string{"before", "after"}; !slices.Equal(got, want) {
				t.Errorf("%s has %q, want %q", n.id, got, want)
			}
		}
	})
}

// stallingStore is a store whose next write can be made slow.
type stallingStore struct {
	*raft.InmemStore
	stall atomic.Int64 // the duration of the next write
}

func (s *stallingStore) SetUint64(key []byte, value uint64) error {
	time.Sleep(time.Duration(s.stall.Swap(0)))
	return s.InmemStore.SetUint64(key, value)
}

func (s *stallingStore) StoreLogs(entries []*raft.Log) error {
	time.Sleep(time.Duration(s.stall.Swap(0)))
	return s.InmemStore.StoreLogs(entries)
}

// voter is one of three voters, on a guarded transport. The test sends the requests of the other two.
type voter struct {
	*raft.Raft
	store *stallingStore
	path  *fastPath
	peer  *raft.InmemTransport
}

// startVoter returns a voter that follows the server "leader" in term 2. The functions in prepare get its
// transport before Raft does.
func startVoter(t *testing.T, prepare ...func(raft.Transport)) *voter {
	t.Helper()
	_, inmem := raft.NewInmemTransport("voter")
	_, peer := raft.NewInmemTransportWithTimeout("peer", time.Minute)
	peer.Connect("voter", inmem)
	store := &stallingStore{InmemStore: raft.NewInmemStore()}
	v := &voter{store: store, path: &fastPath{raftTransport: inmem}, peer: peer}
	config := raft.DefaultConfig()
	config.LocalID, config.Logger = "voter", NewRaftLogger(discard())
	transport := GuardHeartbeats(v.path)
	for _, f := range prepare {
		f(transport)
	}
	var err error
	v.Raft, err = raft.NewRaft(config, &raft.MockFSM{}, store, store, raft.NewInmemSnapshotStore(), transport)
	if err != nil {
		t.Fatal(err)
	}
	transport.Attach(v.Raft)
	t.Cleanup(func() { v.Shutdown().Error() })
	var servers []raft.Server
	for _, name := range []string{"voter", "leader", "rival"} {
		servers = append(servers, raft.Server{ID: raft.ServerID(name), Address: raft.ServerAddress(name)})
	}
	if err := v.BootstrapCluster(raft.Configuration{Servers: servers}).Error(); err != nil {
		t.Fatal(err)
	}
	<-v.heartbeat("leader", 2)
	return v
}

func header(from string) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(from), Addr: []byte(from)}
}

// rivalsCandidacy returns a request for a vote in term 3, which a voter grants even if it has a leader.
func rivalsCandidacy() *raft.RequestVoteRequest {
	return &raft.RequestVoteRequest{
		RPCHeader: header("rival"), Term: 3, LastLogIndex: 1, LastLogTerm: 1, LeadershipTransfer: true,
	}
}

func (v *voter) heartbeat(from string, term uint64) <-chan raft.RPCResponse {
	return v.path.receive(&raft.AppendEntriesRequest{RPCHeader: header(from), Term: term})
}

// awaitCandidacy waits until the voter has given up on its leader. Nobody grants its pre-vote, so its term stays.
func (v *voter) awaitCandidacy() {
	for v.State() != raft.Candidate {
		time.Sleep(10 * time.Millisecond)
	}
}

// startSlowAppend keeps the voter's loop busy with an entry of term 2 for five seconds.
func (v *voter) startSlowAppend() {
	v.store.stall.Store(int64(5 * time.Second))
	request := &raft.AppendEntriesRequest{RPCHeader: header("leader"), Term: 2, PrevLogEntry: 1, PrevLogTerm: 1,
		Entries: []*raft.Log{{Index: 2, Term: 2, Type: raft.LogNoop}}}
	go v.peer.AppendEntries("voter", "voter", request, &raft.AppendEntriesResponse{})
	synctest.Wait()
}

// A heartbeat makes a candidate a follower, and writes the heartbeat's term. If the loop granted a vote in a later
// term during that write, the term would fall back, and the voter would confirm the reads of a deposed leader.
func TestAHeartbeatNeverLowersTheTerm(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		v := startVoter(t)
		v.awaitCandidacy()
		v.store.stall.Store(int64(100 * time.Millisecond))
		slow := v.heartbeat("leader", 2)
		synctest.Wait()
		var vote raft.RequestVoteResponse
		if err := v.peer.RequestVote("voter", "voter", rivalsCandidacy(), &vote); err != nil || !vote.Granted {
			t.Fatalf("the vote: %+v, %v", vote, err)
		}
		<-slow
		if stored, _ := v.store.GetUint64([]byte(keyCurrentTerm)); v.CurrentTerm() != 3 || stored != 3 {
			t.Errorf("after a vote in term 3, the term is %d, and %d in the store", v.CurrentTerm(), stored)
		}
		if (<-v.heartbeat("leader", 2)).Response.(*raft.AppendEntriesResponse).Success {
			t.Error("the voter confirms the deposed leader")
		}
	})
}

func TestOnlyHarmlessHeartbeatsPassABusyLoop(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name            string
		term            uint64
		waits, accepted bool
	}{
		{"earlier term", 1, false, false},
		{"current term", 2, false, true},
		{"later term", 3, true, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				v := startVoter(t)
				v.startSlowAppend()
				began := time.Now()
				accepted := (<-v.heartbeat("leader", test.term)).Response.(*raft.AppendEntriesResponse).Success
				if waited := time.Since(began); (waited > 0) != test.waits || accepted != test.accepted {
					t.Errorf("the heartbeat waited for %v, accepted: %v", waited, accepted)
				}
			})
		})
	}
}

// A program may pass its transport to raft.GetConfiguration before it starts Raft. Both set a heartbeat handler.
func TestHeartbeatsPassABusyLoopAfterGetConfiguration(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		v := startVoter(t, func(transport raft.Transport) {
			config, store := raft.DefaultConfig(), raft.NewInmemStore()
			config.LocalID, config.Logger = "voter", NewRaftLogger(discard())
			_, err := raft.GetConfiguration(config, &raft.MockFSM{}, store, store, raft.NewInmemSnapshotStore(), transport)
			if err != nil {
				t.Fatal(err)
			}
		})
		v.startSlowAppend()
		began := time.Now()
		<-v.heartbeat("leader", 2)
		if waited := time.Since(began); waited > 0 {
			t.Errorf("the heartbeat waited for %v", waited)
		}
	})
}

// The loop changes the term while it handles a request for a vote, so no heartbeat may run meanwhile.
func TestAHeartbeatWaitsForAVote(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		v := startVoter(t)
		v.store.stall.Store(int64(100 * time.Millisecond))
		go v.peer.RequestVote("voter", "voter", rivalsCandidacy(), &raft.RequestVoteResponse{})
		synctest.Wait()
		if response := (<-v.heartbeat("leader", 2)).Response.(*raft.AppendEntriesResponse); response.Success {
			t.Errorf("the heartbeat was accepted during the vote: %+v", response)
		}
	})
}

func TestAHeartbeatWaitsForAChangeOfTerm(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		v := startVoter(t)
		v.store.stall.Store(int64(100 * time.Millisecond))
		v.heartbeat("rival", 3)
		synctest.Wait()
		if response := (<-v.heartbeat("leader", 2)).Response.(*raft.AppendEntriesResponse); response.Success {
			t.Errorf("the heartbeat was accepted during the change: %+v", response)
		}
	})
}

// stalledReader blocks until the channel is closed.
type stalledReader chan struct{}

func (r stalledReader) Read([]byte) (int, error) {
	<-r
	return 0, errLost
}

// After a partition, a snapshot can be the first request that a member gets from its leader. The member must
// respond to heartbeats during the transfer, or the leader would consider it lost.
func TestHeartbeatsPassASnapshotThatArrivesFirst(t *testing.T) {
	t.Parallel()
	for _, term := range []uint64{2, 3} {
		onVirtualTime(t, func(t *testing.T) {
			v := startVoter(t)
			v.awaitCandidacy()
			content := make(stalledReader)
			defer close(content)
			request := &raft.InstallSnapshotRequest{RPCHeader: header("leader"), SnapshotVersion: 1, Term: term, Size: 1,
				Configuration: raft.EncodeConfiguration(v.GetConfiguration().Configuration())}
			go v.peer.InstallSnapshot("voter", "voter", request, &raft.InstallSnapshotResponse{}, content)
			time.Sleep(time.Second)
			select {
			case <-v.heartbeat("leader", term):
			case <-time.After(time.Millisecond):
				t.Errorf("term %d: the heartbeat waits for the snapshot", term)
			}
		})
	}
}

func TestBusyFollowersDelayNoReadAndCauseNoElection(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, c := threeNodes(t, withFastPath())
		hang := make(chan struct{})
		defer close(hang)
		term := a.raft.CurrentTerm()
		a.hangLoops(hang, b, c)
		if a.raft.CommitIndex() == a.raft.LastIndex() {
			t.Fatal("the test needs followers that take no more entries")
		}
		for range 20 {
			time.Sleep(DefaultHeartbeatTimeout / 2)
			began := time.Now()
			_, err := a.ReadBarrier(t.Context())
			cluster.must(err)
			if took := time.Since(began); took > 0 {
				t.Fatalf("a read took %v", took)
			}
		}
		contact := time.Since(b.LastContact())
		if a.raft.CurrentTerm() != term || contact > DefaultHeartbeatTimeout/2 {
			t.Errorf("the term went from %d to %d, and b's last contact was %v ago", term, a.raft.CurrentTerm(), contact)
		}
	})
}

// A leader whose loop hangs cannot step down. It must still not report its state as current.
func TestADeposedLeaderWhoseLoopHangsBecomesStale(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, c := threeNodes(t, withFastPath())
		hang := make(chan struct{})
		defer close(hang)
		a.hangLoops(hang, a)
		cluster.isolate(a)
		cluster.leader(b, c)
		cluster.heal()
		time.Sleep(time.Minute)
		if a.raft.State() != raft.Leader {
			t.Fatal("the test needs a leader that cannot step down")
		}
		if age := time.Since(a.LastContact()); age < 59*time.Second {
			t.Errorf("a minute after it was deposed, its last contact was %v ago", age)
		}
	})
}

// hangLoops blocks the main loops of the nodes until hang is closed, as a stalled disk would. It blocks their state
// machines, and appends entries at n, the leader, until Raft's queues for them are full.
func (n *testNode) hangLoops(hang chan struct{}, nodes ...*testNode) {
	for _, node := range nodes {
		node.state.mu.Lock()
		node.state.hang = hang
		node.state.mu.Unlock()
	}
	for range 200 {
		n.raft.Apply([]byte("entry"), time.Millisecond)
		time.Sleep(DefaultHeartbeatTimeout / 4) // so that each entry is committed by itself
	}
}

func TestTheGuardPreservesOptionalInterfaces(t *testing.T) {
	t.Parallel()
	type withPreVote struct {
		raft.Transport
		raft.WithPreVote
	}
	type withPeers struct {
		raft.Transport
		raft.WithPeers
	}
	_, inmem := raft.NewInmemTransport("a")
	plain := struct{ raft.Transport }{inmem}
	for _, inner := range []raft.Transport{plain, withPreVote{inmem, inmem}, withPeers{inmem, inmem}, inmem} {
		guarded := GuardHeartbeats(inner)
		if implements[raft.WithPreVote](guarded) != implements[raft.WithPreVote](inner) {
			t.Errorf("%T: WithPreVote differs", inner)
		}
		if implements[raft.WithPeers](guarded) != implements[raft.WithPeers](inner) {
			t.Errorf("%T: WithPeers differs", inner)
		}
		inmem.Connect("a", inmem)
		if err := guarded.Close(); err != nil {
			t.Fatal(err)
		}
		pipeline, err := inmem.AppendEntriesPipeline("a", "a") // fails once Close has disconnected the peers
		if err == nil {
			pipeline.Close()
		}
		if closed := err != nil; closed != implements[raft.WithClose](inner) {
			t.Errorf("%T: closed: %v", inner, closed)
		}
	}
}

func implements[T any](value any) bool {
	_, ok := value.(T)
	return ok
}
