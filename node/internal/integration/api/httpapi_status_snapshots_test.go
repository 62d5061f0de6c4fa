package api_test

import (
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Every member warns while one of them cannot write snapshots, whatever the reason: its
// log grows until the disk is full.
func TestAMemberWithoutSnapshotsIsWarnedOf(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for version, sent := range map[uint64]local.ProblemCause{
		fsm.MinLiveVersion: "", fsm.MemberReportCausesSince: local.ProblemDisk,
	} {
		testMemberWithoutSnapshots(t, version, sent)
	}
}

// testMemberWithoutSnapshots runs a cluster at a command version, at which the member must send the cause sent.
func testMemberWithoutSnapshots(t *testing.T, version uint64, sent local.ProblemCause) {
	synctest.Test(t, func(t *testing.T) {
		readUpTo := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }
		c := nodetest.StartWith(t, 3, nodetest.Options{Configure: readUpTo})
		m, other := c.Members[1], c.Members[2]
		var free atomic.Int64
		var failing atomic.Pointer[error]
		m.Close()
		m.Config.Timing.SnapshotAfter = 1
		hinderSnapshots(m.Config.Memory, func() *api.Disk { return &api.Disk{Size: 1 << 40, Free: free.Load()} }, func() error {
			if err := failing.Load(); err != nil {
				return *err
			}
			return nil
		})
		m.Start()
		warns := func(when, want string) {
			t.Helper()
			time.Sleep(3 * time.Minute) // on the virtual clock: a snapshot is due each minute
			status := clustertest.Decode[api.Status](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(other, "/v1/status"))
			var got []string
			for i, topic := range status.Topics {
				if topic == api.TopicDisk {
					got = append(got, status.Warnings[i])
				}
			}
			if all := strings.Join(got, "; "); want == "" && all != "" || !strings.HasPrefix(all, want) {
				t.Errorf("%s: %q", when, all)
			}
		}
		warns("without room", m.Name+" has no room for a snapshot of the state: 0 MiB are free")
		if got := clustertest.LocalOf(other.Node).MemberStatus(m.ID()).ProblemCause; got != sent {
			t.Errorf("command version %d: the report has the cause %q, want %q", version, got, sent)
		}
		free.Store(1 << 39)
		denied := error(syscall.EACCES)
		failing.Store(&denied)
		warns("without the right to write", m.Name+" has trouble writing a snapshot of the state: permission denied")
		failing.Store(nil)
		warns("with both", "")
	})
}

// hinderSnapshots makes the snapshots of the node that is opened next fail with the error
// of failing, and report the given free space on the disk.
func hinderSnapshots(m *node.Memory, disk func() *api.Disk, failing func() error) {
	clustertest.LogOf(m).DiskSpace = disk
	clustertest.LogOf(m).Snapshots = hinderedSnapshots{clustertest.LogOf(m).Snapshots, failing}
}

type hinderedSnapshots struct {
	raft.SnapshotStore
	failing func() error
}

func (h hinderedSnapshots) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration, membersIndex uint64,
	transport raft.Transport) (raft.SnapshotSink, error) {
	if err := h.failing(); err != nil {
		return nil, err
	}
	return h.SnapshotStore.Create(version, index, term, members, membersIndex, transport)
}
