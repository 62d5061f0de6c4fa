package replog

import (
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	interrupts "os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
)

// smallDisk is a disk of 1 GiB with as much free room as a test says.
type smallDisk struct{ free atomic.Int64 }

func (d *smallDisk) ask() *api.Disk { return &api.Disk{Size: 1 << 30, Free: d.free.Load()} }

// A snapshot for which there is no room is not begun. The node says how much room it needs and
// goes on working. It writes the snapshot as soon as there is room.
func TestASnapshotWaitsForRoom(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var disk smallDisk
		cluster, a, _, _ := threeNodes(t, func(config *RaftConfig) {
			config.SnapshotAfter, config.Memory = 5, &MemoryStores{DiskSpace: disk.ask}
		})
		disk.free.Store(1 << 20)
		for _, value := range []string{"1", "2", "3", "4", "5"} { // 300 KB; four times as much is kept free for other files
			_, err := a.propose(value + strings.Repeat("-", 60_000))
			cluster.must(err)
		}
		time.Sleep(time.Minute) // one is due every 30 to 60 s
		if a.stores.snapshots.failure.Load() == nil || a.Stats().SnapshotIndex != 0 {
			t.Fatal("a snapshot was begun without room")
		}
		why := a.stores.snapshots.failure.Load().err
		if !errors.Is(why, syscall.ENOSPC) || !strings.Contains(why.Error(), "1 MiB are free") || !strings.Contains(why.Error(), "2 MiB are needed") {
			t.Errorf("it says %v", why)
		}
		if _, err := a.propose("6"); err != nil || a.DiskErr() != nil {
			t.Errorf("it takes no change because there is no snapshot: %v, %v", err, a.DiskErr())
		}
		disk.free.Store(1 << 29)
		time.Sleep(2 * time.Minute)
		if a.Stats().SnapshotIndex == 0 || a.stores.snapshots.failure.Load() != nil {
			t.Errorf("with enough room it has written no snapshot: %+v", a.stores.snapshots.failure.Load())
		}
	})
}

// zeros is a state of this many bytes.
type zeros int

func (z zeros) WriteTo(w io.Writer) (int64, error) {
	n, err := w.Write(make([]byte, z))
	return int64(n), err
}

// A small snapshot is written even if little room is left, since the log grows without it. And a
// state for which there was no room is written once it is smaller.
func TestASmallSnapshotNeedsLittleRoom(t *testing.T) {
	var disk smallDisk
	disk.free.Store(2 << 20)
	store := &snapshotStore{SnapshotStore: raft.NewInmemSnapshotStore()}
	store.statDisk = disk.ask
	_, addresses := raft.NewInmemTransport("")
	write := func(index uint64, size int) error {
		sink, err := store.Create(raft.SnapshotVersionMax, index, 2, raft.Configuration{}, 1, addresses)
		if err != nil {
			return err
		}
		if err := (fsmSnapshot{zeros(size)}).Persist(sink); err != nil {
			return errors.Join(err, sink.Cancel())
		}
		return sink.Close()
	}
	if err := write(1, 100<<10); err != nil {
		t.Errorf("100 KiB on a disk with 2 MiB: %v", err)
	}
	if err := write(2, 1<<20); !errors.Is(err, syscall.ENOSPC) || store.failure.Load() == nil {
		t.Errorf("1 MiB on a disk with 2 MiB: %v", err)
	}
	if err := write(3, 300<<10); err != nil || store.failure.Load() != nil {
		t.Errorf("300 KiB after that: %v", err)
	}
}

// A follower that has no room for a snapshot that it is sent says so, is known to lag, and takes
// the snapshot once there is room.
func TestASnapshotThatIsSentWaitsForRoom(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var disk smallDisk
		disk.free.Store(1 << 29)
		cluster, a, b, c := threeNodes(t, func(config *RaftConfig) {
			if config.ID == "c" {
				config.Memory = &MemoryStores{DiskSpace: disk.ask}
			}
		})
		cluster.isolate(c)
		disk.free.Store(0)
		applied, err := a.propose("kept")
		cluster.must(err)
		for _, n := range []*testNode{a, b} {
			cluster.until(func() bool { return n.AppliedIndex() >= applied.Index })
			cluster.must(n.raft.Snapshot().Error())
			cluster.must(n.stores.log.DeleteRange(1, applied.Index))
		}
		cluster.heal()
		cluster.until(func() bool { return c.DiskErr() != nil })
		if err := c.DiskErr(); !errors.Is(err, ErrDisk) || !strings.Contains(err.Error(), "that the leader sends") {
			t.Errorf("it says %v", err)
		}
		time.Sleep(time.Minute)
		if age := time.Since(c.CurrentAsOf()); age < time.Minute {
			t.Errorf("the state is a minute old, but by UpTo it is %v old", age)
		}
		disk.free.Store(1 << 29)
		cluster.until(func() bool { return c.DiskErr() == nil && slices.Equal(c.state.values(), []string{"kept"}) })
	})
}

// limitedFiles is set in the environment of the process in which no file can grow large.
const limitedFiles = "KEYCUSTODIAN_TEST_LIMITED_FILES"

// A snapshot that cannot be written to its end frees all the room that it has taken at once. That
// includes its folder and the open file, which would keep its room even without a name.
func TestAFailedSnapshotLeavesNothing(t *testing.T) {
	if os.Getenv(limitedFiles) == "" { // the limit applies to a whole process
		cmd := exec.Command(os.Args[0], "-test.run", "^TestAFailedSnapshotLeavesNothing$", "-test.v")
		cmd.Env = append(os.Environ(), limitedFiles+"=1")
		if out, err := cmd.CombinedOutput(); err != nil || !bytes.Contains(out, []byte("--- PASS")) {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	interrupts.Ignore(syscall.SIGXFSZ)
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: 1 << 20, Max: 1 << 20}); err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	store, err := openSnapshotStore(dir, NewRaftLogger(discard()), false)
	if err != nil {
		t.Fatal(err)
	}
	leaves := func(how string, want int) {
		t.Helper()
		left, _ := filepath.Glob(filepath.Join(dir, "snapshots", "*"))
		if len(left) != want {
			t.Errorf("%s: there are %v", how, left)
		}
		open, _ := filepath.Glob("/proc/self/fd/*")
		for _, descriptor := range open {
			if to, _ := os.Readlink(descriptor); strings.HasPrefix(to, dir) {
				t.Errorf("%s: %s is open", how, to)
			}
		}
	}
	_, addresses := raft.NewInmemTransport("")
	write := func(index uint64, size int) (raft.SnapshotSink, error) {
		sink, err := store.Create(raft.SnapshotVersionMax, index, 2, raft.Configuration{}, 1, addresses)
		if err != nil {
			t.Fatal(err)
		}
		_, err = sink.Write(make([]byte, size))
		return sink, err
	}
	sink, err := write(100, 4<<20)
	if err == nil {
		t.Fatal("a file has outgrown the limit")
	}
	if err := sink.Cancel(); err != nil {
		t.Error(err)
	}
	leaves("cancelled", 0)
	if sink, err = write(100, 1<<20+1); err == nil { // the rest is written at the end
		err = sink.Close()
	}
	if err == nil {
		t.Error("a snapshot that was cut off counts as complete")
	}
	sink.Cancel()
	leaves("closed", 0)
	for index := uint64(101); index < 104; index++ {
		if sink, err = write(index, 1000); err != nil {
			t.Fatal(err)
		}
		if err := sink.Close(); err != nil {
			t.Fatal(err)
		}
	}
	leaves("written", 1)
	list, err := store.List()
	if err != nil || len(list) != 1 || list[0].Index != 103 || list[0].Size != 1000 {
		t.Errorf("snapshots %+v: %v", list, err)
	}
	if _, content, err := store.Open(list[0].ID); err != nil {
		t.Errorf("it does not read: %v", err)
	} else {
		content.Close()
	}
}
