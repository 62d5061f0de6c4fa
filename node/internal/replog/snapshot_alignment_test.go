package replog

import (
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// snapshotOnly returns stores whose log begins with a snapshot that ends at this entry. A recovery
// makes such stores, and so does a follower that is sent a snapshot.
func snapshotOnly(t *testing.T, index, term uint64, ids ...string) *MemoryStores {
	t.Helper()
	stores := new(MemoryStores).Init()
	var members raft.Configuration
	for _, id := range ids {
		members.Servers = append(members.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress("addr-" + id)})
	}
	_, addresses := raft.NewInmemTransport("")
	sink, err := stores.Snapshots.Create(raft.SnapshotVersionMax, index, term, members, index, addresses)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := (registerSnapshot{[]string{"before"}, index}).WriteTo(sink); err != nil {
		t.Fatal(err)
	}
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}
	if err := stores.Log.SetUint64([]byte(keyCurrentTerm), term); err != nil {
		t.Fatal(err)
	}
	return stores
}

// A follower has entries after a snapshot that were never committed, but not the entry that the
// snapshot ends with. A leader that fell soon after a recovery is in this state. It must take the
// others' entries: Raft alone would send it the snapshot for ever.
func TestGuard08ATailBehindABareSnapshotGivesWay(t *testing.T) {
	t.Parallel()
	for name, has := range map[string]struct {
		snapshot, term uint64
		entries        []uint64 // terms of the entries after it
	}{
		"from its start":                 {100, 5, []uint64{6, 6}},
		"sent while it runs":             {98, 4, []uint64{4, 4, 4, 4}},
		"sent, and its log is short":     {98, 4, []uint64{4}},
		"sent, and its log ends with it": {98, 4, []uint64{4, 4}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newTestCluster(t)
				var nodes []*testNode
				for _, id := range []string{"a", "b", "c"} {
					stores := snapshotOnly(t, 100, 5, "a", "b", "c")
					if id == "c" {
						stores = snapshotOnly(t, has.snapshot, has.term, "a", "b", "c")
						for i, term := range has.entries {
							cluster.must((&ChecksummedLog{LogStore: stores.Log}).StoreLog(&raft.Log{
								Index: has.snapshot + 1 + uint64(i), Term: term, Type: raft.LogCommand, Data: []byte("lost"),
							}))
						}
					}
					cluster.must(stores.Log.SetUint64([]byte(keyCurrentTerm), 6))
					cluster.must(stores.Log.Set([]byte(keyOwner), []byte(id+" ")))
					nodes = append(nodes, cluster.start(id, func(config *RaftConfig) {
						config.Memory = stores
						config.OnFatal = func(err error) { // nothing else ends a loop that takes no virtual time
							t.Error(err)
							cluster.isolate(&testNode{id: id})
						}
					}))
				}
				c := nodes[2]
				cluster.isolate(c)
				leader := cluster.leader(nodes[0], nodes[1])
				_, err := leader.propose("after")
				cluster.must(err)
				cluster.heal()
				cluster.until(func() bool { return slices.Equal(c.state.values(), []string{"before", "after"}) })
				if first, err := c.stores.log.FirstIndex(); err != nil || first != 101 {
					t.Errorf("the log of what follows the snapshot at 100 begins at %d: %v", first, err)
				}
			})
		})
	}
}

type badMachine struct{ Machine }

func (badMachine) Restore(io.Reader) error { return errors.New("a snapshot that does not verify") }

// A snapshot that cannot be restored must not drop the log.
func TestASnapshotThatDoesNotVerifyCostsNoLog(t *testing.T) {
	t.Parallel()
	log := raft.NewInmemStore()
	for i := uint64(1); i <= 50; i++ {
		log.StoreLog(&raft.Log{Index: i, Term: 1, Type: raft.LogCommand})
	}
	seam := &snapshotAlignedLog{tailRepairLog: &tailRepairLog{lock: wait.NewLock(), LogStore: log}}
	m := &fsmAdapter{selfID: "a", machine: badMachine{}, appliedFile: &AppliedIndexFile{}, alignLog: seam.alignWithSnapshot,
		checkMeta: func(raft.SnapshotMeta) error { return nil }, fail: func(error) {}}
	store := &snapshotStore{SnapshotStore: raft.NewInmemSnapshotStore()}
	_, addresses := raft.NewInmemTransport("")
	sink, err := store.Create(1, 100, 3, raft.Configuration{}, 1, addresses)
	if err != nil {
		t.Fatal(err)
	}
	sink.Write([]byte("garbage"))
	sink.Close()
	_, content, err := store.Open(sink.ID())
	if err != nil {
		t.Fatal(err)
	}
	if m.Restore(content) == nil {
		t.Fatal("restored")
	}
	if last, _ := log.LastIndex(); last != 50 || seam.restoredIndex.Load() != 0 {
		t.Error("the log was dropped, or goes on from a snapshot that was not restored")
	}
}

func TestALogDoesNotEndBeforeItsSnapshot(t *testing.T) {
	log := raft.NewInmemStore()
	if err := log.StoreLog(&raft.Log{Index: 4, Term: 1}); err != nil {
		t.Fatal(err)
	}
	seam := &snapshotAlignedLog{tailRepairLog: &tailRepairLog{lock: wait.NewLock(), LogStore: log}}
	seam.restoredIndex.Store(5)
	if last, err := seam.LastIndex(); err != nil || last != 5 {
		t.Errorf("the log ends at %d, want 5: %v", last, err)
	}
}
