package replog

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// After a recovery to one node, b and c join. Then the disk of a is full for three minutes while another node leads.
func TestAFullDiskAfterARecoveryLeavesTheConfigurationAlone(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, stores := newTestCluster(t), snapshotOnly(t, 100, 5, "a")
		cluster.must(stores.Log.Set([]byte(keyOwner), []byte("a ")))
		disk := &randomDisk{InmemStore: stores.Log.(*raft.InmemStore)}
		stores.Log, stores.DiskSpace = disk, disk.space
		a := cluster.start("a", func(config *RaftConfig) { config.Memory = stores })
		cluster.until(a.IsLeader)
		b, c := cluster.start("b"), cluster.start("c")
		for _, n := range []*testNode{b, c} {
			cluster.must(a.AddMember(t.Context(), n.peer()))
			cluster.must(a.Promote(t.Context(), n.id))
		}
		cluster.must(a.TransferLeadership(t.Context()))
		leader := cluster.leader(b, c)
		time.Sleep(time.Second)

		disk.fault.Store(int32(diskFull))
		_, err := leader.propose("missed")
		cluster.must(err)
		time.Sleep(3 * time.Minute)
		if attempts := a.receiver.attempts.Load(); attempts != 0 {
			t.Errorf("the leader has offered %d snapshots", attempts)
		}
		disk.fault.Store(int32(diskHealthy))
		cluster.until(func() bool { return slices.Contains(a.state.values(), "missed") })

		cluster.isolate(a)
		time.Sleep(5 * time.Second)
		if _, err := a.propose("alone"); err == nil || len(a.Stats().Members) != 3 {
			t.Errorf("a has %d members, and a write without a majority returns %v", len(a.Stats().Members), err)
		}
	})
}

// A scriptedHost is the Raft instance of a host program, to which the test sends a leader's requests.
type scriptedHost struct {
	*raft.Raft
	t      *testing.T
	disk   *randomDisk
	leader *raft.InmemTransport
}

type ignoringFSM struct{ raft.MockFSM }

func (*ignoringFSM) Restore(io.ReadCloser) error { return nil }

const scriptedTerm = 7

func newScriptedHost(t *testing.T) *scriptedHost {
	h := &scriptedHost{t: t, disk: &randomDisk{InmemStore: raft.NewInmemStore()}}
	_, transport := raft.NewInmemTransport("host")
	_, h.leader = raft.NewInmemTransport("leader")
	h.leader.Connect("host", transport)
	config := raft.DefaultConfig()
	config.LocalID, config.LogLevel = "host", "OFF"
	var err error
	if h.Raft, err = NewHostRaft(config, &ignoringFSM{}, h.disk, h.disk, raft.NewInmemSnapshotStore(), transport); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { h.Shutdown().Error() })
	return h
}

func votersOf(ids ...string) (configuration raft.Configuration) {
	for _, id := range ids {
		configuration.Servers = append(configuration.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
	}
	return configuration
}

var scriptedHeader = raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("leader"), Addr: []byte("leader")}

// sendEntries sends the entries from first to last, all of the given term. Entry 12 adds a third voter.
func (h *scriptedHost) sendEntries(first, last, term, commitIndex uint64) (accepted bool, err error) {
	request := &raft.AppendEntriesRequest{RPCHeader: scriptedHeader, Term: scriptedTerm,
		PrevLogEntry: first - 1, PrevLogTerm: term, LeaderCommitIndex: commitIndex}
	for index := first; index <= last; index++ {
		entry := &raft.Log{Index: index, Term: term, Type: raft.LogNoop}
		if index == 12 {
			entry.Type, entry.Data = raft.LogConfiguration, raft.EncodeConfiguration(votersOf("host", "leader", "third"))
		}
		request.Entries = append(request.Entries, entry)
	}
	var response raft.AppendEntriesResponse
	err = h.leader.AppendEntries("host", "host", request, &response)
	return response.Success, err
}

func (h *scriptedHost) mustAccept(first, last, commitIndex uint64) {
	h.t.Helper()
	if accepted, err := h.sendEntries(first, last, 5, commitIndex); !accepted {
		h.t.Fatalf("entries %d to %d were rejected: %v", first, last, err)
	}
}

// sendSnapshot sends a snapshot of term 5 with two voters.
func (h *scriptedHost) sendSnapshot(index uint64) {
	h.t.Helper()
	if err := h.offerSnapshot(index); err != nil {
		h.t.Fatalf("the snapshot at %d was rejected: %v", index, err)
	}
}

func (h *scriptedHost) offerSnapshot(index uint64) error {
	request := &raft.InstallSnapshotRequest{RPCHeader: scriptedHeader, SnapshotVersion: raft.SnapshotVersionMax, Term: scriptedTerm,
		LastLogIndex: index, LastLogTerm: 5, Size: 1, Configuration: raft.EncodeConfiguration(votersOf("host", "leader")), ConfigurationIndex: 1}
	var response raft.InstallSnapshotResponse
	if err := h.leader.InstallSnapshot("host", "host", request, &response, bytes.NewReader([]byte{0})); !response.Success {
		return errors.Join(errors.New("no success"), err)
	}
	return nil
}

func (h *scriptedHost) want(appliedIndex uint64, voters int) {
	h.t.Helper()
	if servers := h.GetConfiguration().Configuration().Servers; h.AppliedIndex() != appliedIndex || len(servers) != voters {
		h.t.Errorf("applied %d with the voters %v, want %d with %d voters", h.AppliedIndex(), servers, appliedIndex, voters)
	}
}

func TestAFollowerInstallsNoSnapshotThatItHas(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		h.sendSnapshot(10)
		h.mustAccept(11, 14, 10)
		h.sendSnapshot(11) // in the log, but not applied
		h.want(10, 3)
		h.mustAccept(15, 15, 15)
		h.sendSnapshot(11)
		h.sendSnapshot(5)
		h.want(15, 3)

		// The leader continues after its snapshot, with entries that the log no longer has.
		h.mustAccept(6, 8, 16)
		h.mustAccept(9, 16, 16)
		h.want(16, 3)
	})
}

func TestAFollowerWhoseSnapshotConflictsStops(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		h.sendSnapshot(10)
		if accepted, err := h.sendEntries(9, 9, 6, 9); accepted || !errors.Is(err, ErrDiverged) || h.State() != raft.Shutdown {
			t.Errorf("accepted %v with the error %v, and the server is %v", accepted, err, h.State())
		}
	})
}

func TestEntriesOfAFailedWriteAreNotBuiltUpon(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		h.sendSnapshot(10)
		h.disk.fault.Store(int32(diskFailsAfterWriting))
		if _, err := h.sendEntries(11, 12, 5, 10); !errors.Is(err, errFollowerStorage) {
			t.Errorf("a failed write returns %v", err)
		}
		h.disk.fault.Store(int32(diskHealthy))
		if accepted, _ := h.sendEntries(13, 13, 5, 13); accepted {
			t.Error("the follower has skipped the configuration in entry 12")
		}
		h.mustAccept(11, 13, 13)
		h.want(13, 3)
	})
}

// The retry would find the entries in the store, and skip them together with their configuration.
func TestAHostThatFailsToReplaceEntriesShutsDown(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		h.sendSnapshot(10)
		h.mustAccept(11, 13, 10)
		h.disk.fault.Store(int32(diskFull))
		if accepted, _ := h.sendEntries(12, 14, 5, 10); accepted || h.State() == raft.Shutdown {
			t.Fatalf("entries that replace nothing: accepted %v, and the server is %v", accepted, h.State())
		}
		request := &raft.AppendEntriesRequest{RPCHeader: scriptedHeader, Term: scriptedTerm, PrevLogEntry: 11, PrevLogTerm: 5,
			Entries: []*raft.Log{{Index: 12, Term: 6, Type: raft.LogNoop}}}
		if err := h.leader.AppendEntries("host", "host", request, new(raft.AppendEntriesResponse)); err == nil || h.State() != raft.Shutdown {
			t.Errorf("the replacement returns %v, and the server is %v", err, h.State())
		}
	})
}

func TestAReadErrorDoesNotAdmitAnOldSnapshot(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		h.sendSnapshot(10)
		h.mustAccept(11, 14, 10)
		h.disk.unreadableIndex.Store(11)
		if err := h.offerSnapshot(11); !errors.Is(err, errFollowerStorage) {
			t.Errorf("the snapshot returns %v", err)
		}
		h.want(10, 3)
	})
}

func TestAHostThatCannotStoreAConfigurationShutsDown(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		h := newScriptedHost(t)
		if err := h.BootstrapCluster(votersOf("host")).Error(); err != nil {
			t.Fatal(err)
		}
		<-h.LeaderCh()
		h.disk.fault.Store(int32(diskFailsConfiguration))
		err := h.AddVoter("other", "other", 0, 0).Error()
		if servers := h.GetConfiguration().Configuration().Servers; err == nil || len(servers) != 1 || h.State() != raft.Shutdown {
			t.Errorf("the change returns %v, and the server is %v with the voters %v", err, h.State(), servers)
		}
	})
}

func TestALeaderThatCannotStoreAConfigurationStops(t *testing.T) {
	onVirtualTime(t, func(t *testing.T) {
		disk := &randomDisk{InmemStore: raft.NewInmemStore()}
		_, a, _, _ := threeNodes(t, func(config *RaftConfig) {
			if config.ID == "a" {
				config.Memory = &MemoryStores{Log: disk, Snapshots: raft.NewInmemSnapshotStore()}
			}
		})
		disk.fault.Store(int32(diskFailsConfiguration))
		if err := a.RemoveMember(t.Context(), "c"); err == nil {
			t.Error("the removal succeeded")
		}
		if err := a.stopped(); !errors.Is(err, ErrDisk) || !errors.Is(err, syscall.EIO) || len(a.Stats().Members) != 3 {
			t.Errorf("the leader has %d members: %v", len(a.Stats().Members), err)
		}
	})
}

func TestAHostsLogStoreRetainsItsFeatures(t *testing.T) {
	type featured struct {
		raft.LogStore
		raft.MonotonicLogStore
		commitTracker
	}
	for store, want := range map[raft.LogStore]bool{
		raft.NewInmemStore(): false, featured{MonotonicLogStore: &raft.MockMonotonicLogStore{}}: true,
	} {
		wrapped := (&configurationLog{LogStore: store}).withFeatures()
		_, tracksCommits := wrapped.(commitTracker)
		if monotonic := wrapped.(raft.MonotonicLogStore).IsMonotonic(); monotonic != want || tracksCommits != want {
			t.Errorf("%T: monotonic %v, tracks commits %v", store, monotonic, tracksCommits)
		}
	}
}
