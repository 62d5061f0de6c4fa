package replog

import (
	"errors"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// A tightDisk can still overwrite a term when it is full, because bbolt reuses its pages for that.
type tightDisk struct{ *fullDisk }

func (d tightDisk) SetUint64(key []byte, value uint64) error {
	return d.InmemStore.SetUint64(key, value)
}

// disks holds the stores of each node across restarts.
type disks map[string]*MemoryStores

func (d disks) use(config *RaftConfig) {
	if d[config.ID] == nil {
		log := tightDisk{&fullDisk{InmemStore: raft.NewInmemStore()}}
		d[config.ID] = &MemoryStores{Log: log, Snapshots: raft.NewInmemSnapshotStore()}
	}
	config.Memory = d[config.ID]
}

func (d disks) setFull(id string, full bool) { d[id].Log.(tightDisk).full.Store(full) }

func (n *testNode) mustPropose(values ...string) {
	n.cluster.t.Helper()
	for _, value := range values {
		_, err := n.propose(value)
		n.cluster.must(err)
	}
}

func (n *testNode) wantValues(want ...string) {
	n.cluster.t.Helper()
	if got := n.state.values(); !slices.Equal(got, want) {
		n.cluster.t.Errorf("%s has applied %q, want %q", n.id, got, want)
	}
}

// restartAlone returns a, restarted without its peers. It has applied "committed", and has also stored "uncommitted".
func restartAlone(t *testing.T, edit ...func(*RaftConfig)) (*testNode, disks) {
	d := disks{}
	cluster, a, b, c := threeNodes(t, d.use)
	a.mustPropose("committed")
	cluster.isolate(a)
	if _, err := a.propose("uncommitted"); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("a proposal without a quorum: %v", err)
	}
	for _, n := range []*testNode{a, b, c} {
		n.close()
	}
	cluster.heal()
	return cluster.start("a", append(edit, d.use)...), d
}

// orderedMachine fails if an entry is applied twice.
type orderedMachine struct{ Machine }

func (m orderedMachine) Apply(index uint64, command []byte) (any, error) {
	if index <= m.AppliedIndex() {
		return nil, errors.New("applied twice")
	}
	return m.Machine.Apply(index, command)
}

func TestAStartAppliesWhatWasCommittedOnce(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		a, d := restartAlone(t, func(config *RaftConfig) { config.Machine = orderedMachine{config.Machine} })
		a.wantValues("committed")
		if err := a.TakeSnapshot(); !errors.Is(err, errReplayUnconfirmed) {
			t.Errorf("a snapshot of the replayed entries: %v", err)
		}

		// The entry that was never applied may still be replaced.
		cluster := a.cluster
		cluster.isolate(a)
		cluster.leader(cluster.start("b", d.use), cluster.start("c", d.use)).mustPropose("later")
		cluster.heal()
		cluster.until(func() bool { return len(a.state.values()) > 1 })
		a.wantValues("committed", "later")
		cluster.must(a.TakeSnapshot())
	})
}

// Raft would label the snapshot with the index of the first entry.
func TestNoSnapshotIsTakenWhileRaftRepeatsTheReplayedEntries(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		a, _ := restartAlone(t)
		a.fsm.Apply(&raft.Log{Index: 1, Type: raft.LogConfiguration})
		if _, err := a.fsm.Snapshot(); !errors.Is(err, errReplayUnconfirmed) {
			t.Errorf("a snapshot after the first entry: %v", err)
		}
	})
}

func TestARestartedNodeReplacesNoAppliedEntry(t *testing.T) {
	t.Parallel()
	const term = 100
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("b"), Addr: []byte("addr-b")}
	for name, replace := range map[string]func(leader *raft.InmemTransport, applied raft.Log) error{
		"entries": func(leader *raft.InmemTransport, applied raft.Log) error {
			request := &raft.AppendEntriesRequest{RPCHeader: header, Term: term,
				PrevLogEntry: applied.Index - 1, PrevLogTerm: applied.Term,
				Entries: []*raft.Log{{Index: applied.Index, Term: term, Type: raft.LogNoop}}}
			return leader.AppendEntries("a", "addr-a", request, new(raft.AppendEntriesResponse))
		},
		"a snapshot": func(leader *raft.InmemTransport, applied raft.Log) error {
			request := &raft.InstallSnapshotRequest{RPCHeader: header, SnapshotVersion: raft.SnapshotVersionMax,
				Term: term, LastLogIndex: applied.Index, LastLogTerm: term, Size: 2,
				Configuration: raft.EncodeConfiguration(raft.Configuration{})}
			content := io.NopCloser(strings.NewReader("{}"))
			return leader.InstallSnapshot("a", "addr-a", request, new(raft.InstallSnapshotResponse), content)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				a, d := restartAlone(t)
				var applied raft.Log
				a.cluster.must(a.stores.log.GetLog(a.AppliedIndex(), &applied))
				_, leader := raft.NewInmemTransport("addr-b")
				leader.Connect("addr-a", a.inmem)
				if err := replace(leader, applied); err == nil {
					t.Error("the request was accepted")
				}
				if err := a.stopped(); !errors.Is(err, ErrDiverged) {
					t.Errorf("the node does not stop: %v", err)
				}
				a.close()
				a.cluster.start("a", d.use).wantValues("committed")
			})
		})
	}
}

// markReader is a machine that reads the mark on disk whenever it applies a command.
type markReader struct {
	Machine
	t   *testing.T
	log OfflineLog
}

func (m markReader) Apply(index uint64, command []byte) (any, error) {
	if mark, err := m.log.ReadAppliedIndex(); err != nil || mark.Index < index {
		m.t.Errorf("entry %d is applied while the mark on disk is at %d: %v", index, mark.Index, err)
	}
	return m.Machine.Apply(index, command)
}

func TestTheMarkIsOnDiskBeforeAnEntryIsApplied(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "raft")
		cluster := newTestCluster(t)
		a := cluster.start("a", func(config *RaftConfig) {
			config.Dir, config.Machine = dir, markReader{config.Machine, t, OfflineLog{Dir: dir}}
		})
		cluster.bootstrap(a)
		a.mustPropose("first", "second")
	})
}

func TestOnlyASoleVoterConfirmsItsStateOnAFullDisk(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		change func(a, b *testNode) // b is a non-voter
		isSole bool
	}{
		"it has a non-voter":   {func(a, b *testNode) {}, true},
		"it has another voter": {func(a, b *testNode) { a.cluster.must(a.Promote(a.cluster.t.Context(), "b")) }, false},
		"it has stored a promotion": {func(a, b *testNode) {
			a.cluster.isolate(a)
			a.raft.AddVoter("b", "addr-b", 0, 0).Error()
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				cluster, d := newTestCluster(t), disks{}
				a, b := cluster.start("a", d.use), cluster.start("b", d.use)
				cluster.bootstrap(a)
				cluster.must(a.AddMember(t.Context(), b.peer()))
				a.mustPropose("served")
				served := a.appliedFile.Latest()
				test.change(a, b)
				a.close()
				b.close()
				cluster.heal()

				// A full disk can keep the mark from being written.
				d["a"].Mark = new(AppliedIndexFile)
				if !test.isSole {
					d["a"].Mark.Advance(served)
				}
				d.setFull("a", true)
				d.setFull("b", true)
				a, b = cluster.start("a", d.use), cluster.start("b", d.use)
				cluster.until(func() bool { return a.DiskErr() != nil || b.DiskErr() != nil })
				a.stores.monitored.recordResult(errors.New("no space")) // in case b wins every election
				virtualtime.Sleep(time.Minute)
				a.wantValues("served")
				if _, err := a.ReadBarrier(t.Context()); (err == nil) != test.isSole {
					t.Errorf("the read barrier returns %v", err)
				}
				if _, err := b.ReadBarrier(t.Context()); err == nil {
					t.Error("the other member confirms its state")
				}

				a.fail(errUnknownKind)
				if _, err := a.ReadBarrier(t.Context()); err == nil {
					t.Error("a log that has stopped confirms its state")
				}
			})
		})
	}
}

// The other voter has left, but this one has not applied that change, nor what was committed before it.
func TestANewSoleVoterFirstAppliesWhatTheOthersCommitted(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, d := newTestCluster(t), disks{}
		a, b := cluster.start("a", d.use), cluster.start("b", d.use)
		cluster.bootstrap(a)
		cluster.must(a.AddMember(t.Context(), b.peer()))
		cluster.must(a.Promote(t.Context(), "b"))
		hang := make(chan struct{})
		defer close(hang)
		b.state.mu.Lock()
		b.state.hang = hang
		b.state.mu.Unlock()
		a.mustPropose("revocation")
		cluster.must(a.raft.RemoveServer("a", 0, 0).Error())
		d.setFull("b", true)
		cluster.until(func() bool { return b.DiskErr() != nil })
		if _, err := b.ReadBarrier(t.Context()); err == nil {
			t.Errorf("it confirms a state with %q", b.state.values())
		}
	})
}

func TestASoleVoterThatCannotSaveItsTermKeepsRunning(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, disk := newTestCluster(t), &fullDisk{InmemStore: raft.NewInmemStore()}
		d := disks{"a": {Log: disk, Snapshots: raft.NewInmemSnapshotStore()}}
		a := cluster.start("a", d.use)
		cluster.bootstrap(a)
		a.mustPropose("served")
		disk.full.Store(true)
		if _, err := a.propose("refused"); err == nil {
			t.Fatal("the disk is not full")
		}
		for range 2 {
			virtualtime.Sleep(time.Minute)
			_, err := a.ReadBarrier(t.Context())
			cluster.must(err)
			a.wantValues("served")
			a.close()
			a = cluster.start("a", d.use)
		}
		virtualtime.Sleep(time.Minute)
		disk.full.Store(false)
		cluster.until(a.IsLeader)
		a.mustPropose("later")
	})
}
