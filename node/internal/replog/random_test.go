package replog

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

var (
	randomFor  = flag.Duration("for", 0, "run TestRandomFaults with new seeds for this long")
	randomSeed = flag.Uint64("seed", 0, "run TestRandomFaults with only this seed")
)

const (
	fixedSeeds  = 24
	randomSteps = 60
)

// TestRandomFaults runs a group through failed and slow writes, partitions, snapshots, restarts and changes of
// membership. No acknowledged command may be lost, no applied index may fall while a process runs, and each member's
// configuration must be the one in its stores.
//
// A seed fixes the choices, but not Raft's timers or the order of goroutines, so repeat a failing seed with -count.
func TestRandomFaults(t *testing.T) {
	testtier.Long(t)
	run := func(seed uint64) bool {
		return t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			defer tolerateLeakedFutures()
			onVirtualTime(t, func(t *testing.T) { newRandomRun(t, seed).run() })
		})
	}
	switch {
	case *randomSeed != 0:
		run(*randomSeed)
	case *randomFor != 0:
		count := 0
		for start := time.Now(); time.Since(start) < *randomFor && run(rand.Uint64()); {
			count++
		}
		t.Logf("%d seeds passed", count)
	default:
		for seed := range uint64(fixedSeeds) {
			run(seed + 1)
		}
	}
}

// tolerateLeakedFutures recovers from synctest's panic about goroutines that outlive a finished run. A restart can
// leave them behind: see "Closing" in DESIGN.md.
func tolerateLeakedFutures() {
	if cause := recover(); cause != nil && !strings.Contains(fmt.Sprint(cause), "main bubble goroutine has exited") {
		panic(cause)
	}
}

// A diskFault is the way in which a randomDisk currently treats writes to the log.
type diskFault int32

const (
	diskHealthy            diskFault = iota
	diskFull                         // writes fail, as do snapshots
	diskFailsAfterWriting            // writes take effect, but report a failure
	diskFailsConfiguration           // the next write of a configuration fails
	diskSlow
	diskFaultCount
)

func (f diskFault) String() string {
	return [...]string{"healthy", "full", "failing after writes", "failing one configuration", "slow"}[f]
}

// A randomDisk is a member's log store. It outlives the member's processes.
type randomDisk struct {
	*raft.InmemStore
	fault     atomic.Int32
	unsettled atomic.Bool // a write is in progress or has failed, so Raft's view of the log may differ from the store

	unreadableIndex atomic.Uint64 // the entry that cannot be read, or 0
}

func (d *randomDisk) GetLog(index uint64, entry *raft.Log) error {
	if index != 0 && index == d.unreadableIndex.Load() {
		return syscall.EIO
	}
	return d.InmemStore.GetLog(index, entry)
}

func (d *randomDisk) write(hasConfiguration bool, write func() error) (err error) {
	d.unsettled.Store(true)
	switch diskFault(d.fault.Load()) {
	case diskFull:
		return syscall.ENOSPC
	case diskFailsAfterWriting:
		return errors.Join(write(), syscall.EIO)
	case diskFailsConfiguration:
		if hasConfiguration {
			d.fault.Store(int32(diskHealthy))
			return syscall.EIO
		}
	case diskSlow:
		time.Sleep(700 * time.Millisecond)
	}
	return write()
}

func (d *randomDisk) StoreLog(entry *raft.Log) error { return d.StoreLogs([]*raft.Log{entry}) }

func (d *randomDisk) StoreLogs(entries []*raft.Log) error {
	err := d.write(slices.ContainsFunc(entries, isConfiguration), func() error { return d.InmemStore.StoreLogs(entries) })
	d.unsettled.Store(err != nil)
	return err
}

func (d *randomDisk) DeleteRange(first, last uint64) error {
	return d.write(false, func() error { return d.InmemStore.DeleteRange(first, last) })
}

func (d *randomDisk) space() *api.Disk {
	if diskFault(d.fault.Load()) == diskFull {
		return &api.Disk{Size: 1 << 30}
	}
	return &api.Disk{Size: 1 << 30, Free: 1 << 29}
}

// atomicSnapshots is a snapshot store in memory in which, as on disk, only a complete snapshot replaces another.
type atomicSnapshots struct {
	newest atomic.Pointer[raft.InmemSnapshotStore]
}

type atomicSink struct {
	raft.SnapshotSink
	publish func()
}

func (s atomicSink) Close() error {
	s.publish()
	return nil
}

func (s *atomicSnapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, transport raft.Transport) (raft.SnapshotSink, error) {
	store := raft.NewInmemSnapshotStore()
	sink, err := store.Create(version, index, term, configuration, configurationIndex, transport)
	return atomicSink{sink, func() { s.newest.Store(store) }}, err
}

func (s *atomicSnapshots) List() ([]*raft.SnapshotMeta, error) { return s.newest.Load().List() }

func (s *atomicSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	return s.newest.Load().Open(id)
}

// A monotonicRegister is a register that fails the test if it is moved to an earlier index.
type monotonicRegister struct {
	*register
	fail func(format string, args ...any)
}

func (r monotonicRegister) Apply(index uint64, command []byte) (any, error) {
	if applied := r.AppliedIndex(); index <= applied {
		r.fail("applies entry %d after entry %d", index, applied)
	}
	return r.register.Apply(index, command)
}

func (r monotonicRegister) Restore(content io.Reader) error {
	before := r.AppliedIndex()
	err := r.register.Restore(content)
	if after := r.AppliedIndex(); after < before {
		r.fail("goes back from entry %d to a snapshot at entry %d", before, after)
	}
	return err
}

// A randomMember is a machine of a randomRun.
type randomMember struct {
	*testNode
	disk   *randomDisk
	stores *MemoryStores

	removed bool // its removal has been requested, so it is never added again
}

// describe returns the member's state, and the index and term of each stored entry. A star marks a configuration.
func (m *randomMember) describe() string {
	stats := m.Stats()
	text := fmt.Sprintf("%s: %s in term %d, applied %d, snapshot %d, last %d, error %v:",
		m.id, stats.State, stats.Term, stats.AppliedIndex, stats.SnapshotIndex, stats.LastIndex, m.Err())
	last, _ := m.disk.LastIndex()
	for index := range last + 1 {
		if entry, found, _ := readEntry(m.disk, index); found {
			text += fmt.Sprintf(" %d/%d", index, entry.Term)
			if isConfiguration(&entry) {
				text += "*"
			}
		}
	}
	return text
}

// A randomRun is one run of TestRandomFaults.
type randomRun struct {
	t       *testing.T
	random  *rand.Rand
	cluster *testCluster
	members []*randomMember // those that have not been removed for certain
	names   int             // the number of members and values so far
	history []string
	pending sync.WaitGroup // proposals

	mu           sync.Mutex
	acknowledged map[string]int // the place of each acknowledged value in the register
}

func newRandomRun(t *testing.T, seed uint64) *randomRun {
	r := &randomRun{t: t, random: rand.New(rand.NewPCG(seed, 0)), cluster: newTestCluster(t), acknowledged: map[string]int{}}
	t.Cleanup(func() {
		if t.Failed() {
			for _, m := range r.members {
				r.history = append(r.history, m.describe())
			}
			t.Log("steps:\n" + strings.Join(r.history, "\n"))
		}
	})
	// The group starts as after a recovery, so that its logs begin with a snapshot in which only one member votes.
	stores := snapshotOnly(t, 100, 5, "a")
	r.cluster.must(stores.Log.Set([]byte(keyOwner), []byte("a ")))
	r.cluster.until(r.newMember("a", stores).IsLeader)
	r.addMember()
	r.addMember()
	return r
}

func (r *randomRun) log(format string, args ...any) {
	r.history = append(r.history, time.Now().Format("15:04:05.000 ")+fmt.Sprintf(format, args...))
}

func (r *randomRun) newName(prefix string) string {
	r.names++
	return fmt.Sprint(prefix, r.names)
}

func (r *randomRun) newMember(id string, stores *MemoryStores) *randomMember {
	m := &randomMember{disk: &randomDisk{InmemStore: stores.Log.(*raft.InmemStore)}, stores: stores}
	snapshots := new(atomicSnapshots)
	snapshots.newest.Store(stores.Snapshots.(*raft.InmemSnapshotStore))
	stores.Log, stores.Snapshots, stores.DiskSpace = m.disk, snapshots, m.disk.space
	r.members = append(r.members, m)
	r.start(m, id)
	return m
}

func (r *randomRun) start(m *randomMember, id string) {
	m.testNode = r.cluster.start(id, func(config *RaftConfig) {
		config.Memory = m.stores
		config.Machine = monotonicRegister{config.Machine.(*register), func(format string, args ...any) {
			r.t.Errorf(id+" "+format, args...)
		}}
	})
	// With few trailing entries, a member that falls behind needs a snapshot.
	reloadable := m.raft.ReloadableConfig()
	reloadable.TrailingLogs = r.random.Uint64N(8) + 1
	r.cluster.must(m.raft.ReloadConfig(reloadable))
}

func (r *randomRun) restart(m *randomMember) {
	r.log("restart %s (%v)", m.id, m.Err())
	m.close()
	fault := m.disk.fault.Swap(int32(diskHealthy)) // a start may have to write
	r.start(m, m.id)
	m.disk.fault.Store(fault)
}

func (r *randomRun) anyMember() *randomMember { return r.members[r.random.IntN(len(r.members))] }

// leader returns a member that considers itself the leader, or else any member.
func (r *randomRun) leader() *randomMember {
	if i := slices.IndexFunc(r.members, func(m *randomMember) bool { return m.IsLeader() }); i >= 0 {
		return r.members[i]
	}
	return r.anyMember()
}

func (r *randomRun) run() {
	steps := []func(){
		r.propose, r.propose, r.propose, r.propose, r.setDiskFault, r.setDiskFault, r.sleep, r.sleep,
		r.partition, r.repair, r.repair, r.snapshot, r.changeMembers, r.changeMembers, r.transfer,
		func() { r.restart(r.anyMember()) },
	}
	for range randomSteps {
		steps[r.random.IntN(len(steps))]()
		time.Sleep(time.Duration(r.random.Int64N(int64(time.Second))))
		r.checkConfigurations()
		r.restartStopped()
		if r.t.Failed() {
			break
		}
	}
	r.repair()
	r.pending.Wait()
	if !r.t.Failed() {
		r.checkConvergence()
	}
}

func (r *randomRun) propose() {
	n, count := r.anyMember().testNode, 1+r.random.IntN(4)
	r.log("propose %d values at %s", count, n.id)
	for range count {
		value := r.newName("v")
		r.pending.Go(func() {
			if applied, err := n.propose(value); err == nil {
				r.mu.Lock()
				defer r.mu.Unlock()
				r.acknowledged[value] = applied.Result.(int)
			}
		})
	}
}

func (r *randomRun) setDiskFault() {
	m, fault := r.anyMember(), 1+diskFault(r.random.Int32N(int32(diskFaultCount)-1))
	if fault == diskFailsConfiguration && r.random.IntN(2) == 0 {
		m = r.leader()
	}
	r.log("the disk of %s is %v", m.id, fault)
	m.disk.fault.Store(int32(fault))
}

// sleep lets time pass. A leader backs off for up to ten seconds after each failure, so some faults take minutes.
func (r *randomRun) sleep() {
	duration := []time.Duration{2 * time.Second, 5 * time.Second, 15 * time.Second, 2 * time.Minute}[r.random.IntN(4)]
	r.log("sleep for %v", duration)
	time.Sleep(duration)
}

func (r *randomRun) partition() {
	m, other := r.anyMember(), r.anyMember()
	if m == other || r.random.IntN(2) == 0 {
		r.log("isolate %s", m.id)
		r.cluster.isolate(m.testNode)
		return
	}
	r.log("lose the responses of %s to %s", other.id, m.id)
	r.cluster.mu.Lock()
	defer r.cluster.mu.Unlock()
	r.cluster.mute[[2]string{m.id, other.id}] = true
}

func (r *randomRun) repair() {
	r.log("repair the disks and the network")
	r.cluster.heal()
	for _, m := range r.members {
		m.disk.fault.Store(int32(diskHealthy))
	}
}

func (r *randomRun) snapshot() {
	m := r.anyMember()
	r.log("snapshot at %s: %v", m.id, m.TakeSnapshot())
}

func (r *randomRun) transfer() {
	m := r.leader()
	r.log("transfer from %s: %v", m.id, m.TransferLeadership(r.t.Context()))
}

func (r *randomRun) changeMembers() {
	if len(r.members) <= 3 || (len(r.members) < 5 && r.random.IntN(2) == 0) {
		r.addMember()
		return
	}
	leader, m := r.leader(), r.anyMember()
	if m == leader {
		return // package members transfers the leadership first
	}
	m.removed = true // it keeps running until it learns of its removal
	r.log("%s removes %s: %v", leader.id, m.id, leader.RemoveMember(r.t.Context(), m.id))
}

func (r *randomRun) addMember() {
	leader, m := r.leader(), r.anyMember()
	if len(r.members) < 3 || m.removed || r.random.IntN(3) > 0 { // otherwise repeat an earlier attempt
		m = r.newMember(r.newName("n"), new(MemoryStores).Init())
	}
	err := leader.AddMember(r.t.Context(), m.peer())
	if err == nil {
		err = leader.Promote(r.t.Context(), m.id)
	}
	r.log("%s adds %s: %v", leader.id, m.id, err)
}

// restartStopped restarts the members whose logs have stopped, as a service manager would.
func (r *randomRun) restartStopped() {
	for _, m := range r.members {
		err := m.Err()
		isRemoved := m.removed && errors.Is(err, ErrRemoved)
		if err != nil && !isRemoved && !errors.Is(err, ErrDisk) && !errors.Is(err, errTransferStuck) {
			r.t.Errorf("%s has stopped: %v", m.id, err)
		}
		if errors.Is(err, ErrRemoved) {
			r.log("%s exits: %v", m.id, err)
			m.close()
		} else if err != nil {
			r.restart(m)
		}
	}
	r.members = slices.DeleteFunc(r.members, func(m *randomMember) bool { return errors.Is(m.Err(), ErrRemoved) })
}

// checkConfigurations checks that each running member uses the latest configuration in its stores.
func (r *randomRun) checkConfigurations() {
	synctest.Wait()
	for _, m := range r.members {
		if m.Err() != nil || m.disk.unsettled.Load() {
			continue
		}
		used, stored := m.raft.GetConfiguration().Configuration(), m.storedConfiguration()
		if !slices.Equal(used.Servers, stored.Servers) {
			r.t.Errorf("%s uses the configuration %v, but has stored %v", m.id, used.Servers, stored.Servers)
		}
	}
}

func (m *randomMember) storedConfiguration() raft.Configuration {
	var snapshot raft.SnapshotMeta
	if list, _ := m.stores.Snapshots.List(); len(list) > 0 {
		snapshot = *list[0]
	}
	for index := m.raft.LastIndex(); index > snapshot.Index; index-- {
		// An entry of a term before the snapshot's is left over from a diverged log, and is about to be replaced.
		if entry, found, _ := readEntry(m.disk, index); found && isConfiguration(&entry) && entry.Term >= snapshot.Term {
			return raft.DecodeConfiguration(entry.Data)
		}
	}
	return snapshot.Configuration
}

// checkConvergence checks that the group works again once all faults have ended, and has every acknowledged value.
func (r *randomRun) checkConvergence() {
	await := func(what string, condition func() bool) {
		for start := time.Now(); !condition(); time.Sleep(time.Second) {
			r.restartStopped()
			if time.Since(start) > 2*time.Minute {
				r.t.Fatalf("timed out waiting for %s", what)
			}
		}
	}
	var leader *randomMember
	await("a write", func() bool {
		leader = r.leader()
		ctx, cancel := context.WithTimeout(r.t.Context(), 5*time.Second)
		defer cancel()
		_, err := leader.ProposeAsLeader(ctx, []byte("last"))
		return err == nil
	})
	values := leader.state.values()
	for value, place := range r.acknowledged {
		if place > len(values) || values[place-1] != value {
			r.t.Errorf("%s was acknowledged as value %d, but the leader has %v", value, place, values)
		}
	}
	servers := leader.raft.GetConfiguration().Configuration()
	for _, m := range slices.Clone(r.members) {
		if _, isMember := findRaftServer(servers, m.id); isMember {
			// A member may stop for good after a removal that was never committed.
			await(m.id+" to catch up", func() bool { return m.Err() != nil || m.AppliedIndex() >= leader.state.AppliedIndex() })
		}
		own := m.state.values()
		if n := min(len(own), len(values)); !slices.Equal(own[:n], values[:n]) {
			r.t.Errorf("%s has the values %v, but the leader has %v", m.id, own, values)
		}
	}
	r.checkConfigurations()
}
