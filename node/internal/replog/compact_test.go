package replog

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/virtualtime"
)

func TestSnapshotsAreDueByTheSizeOfTheState(t *testing.T) {
	for _, c := range []struct {
		after, entries uint64
		bytes, size    int64
		due            bool
	}{
		{0, usualEntries - 1, 1 << 20, 0, false},
		{0, usualEntries, 1 << 20, 32 << 20, true},
		{0, usualEntries, 1 << 20, 33 << 20, false},
		{0, 1000, usualBytes, 256 << 20, true}, // large commands
		{0, 1000, usualBytes, 257 << 20, false},
		{5, 5, 1, 1 << 30, true},
		{5, 4, 1 << 30, 0, false},
	} {
		if config := (RaftConfig{SnapshotAfter: c.after}); config.snapshotDue(c.entries, c.bytes, c.size) != c.due {
			t.Errorf("%+v", c)
		}
	}
}

func TestLargeCommandsAreCompactedOnce(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, _, _ := threeNodes(t)
		value := strings.Repeat("-", 60_000)
		for range usualBytes/len(value) + 1 {
			_, err := a.propose(value)
			cluster.must(err)
		}
		virtualtime.Sleep(time.Minute)
		first := a.Stats().SnapshotIndex
		_, err := a.propose(value)
		cluster.must(err)
		virtualtime.Sleep(2 * time.Minute)
		if last := a.stores.snapshots.last(); first == 0 || a.Stats().SnapshotIndex != first || last.index != first || last.size == 0 {
			t.Errorf("the first snapshot ends at %d, and the last at %d: %+v", first, a.Stats().SnapshotIndex, last)
		}
	})
}
