package replog

import (
	"reflect"
	"testing"

	"github.com/hashicorp/raft"
)

func TestACommitNoticeEndsAtTheAcceptedEntry(t *testing.T) {
	t.Parallel()
	accepted := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 5, PrevLogTerm: 2, LeaderCommitIndex: 5,
		Entries: []*raft.Log{{Index: 6, Term: 2}, {Index: 7, Term: 3}}}
	upTo := func(commit uint64) *raft.AppendEntriesRequest {
		return &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, PrevLogTerm: 3, LeaderCommitIndex: commit}
	}
	for committed, want := range map[uint64]*raft.AppendEntriesRequest{0: nil, 5: nil, 6: upTo(6), 9: upTo(7)} {
		got := newCommitNotice(accepted, committed)
		if !reflect.DeepEqual(got, want) {
			t.Errorf("with %d committed: %+v, want %+v", committed, got, want)
		}
		if got != nil && newCommitNotice(got, committed) != nil {
			t.Errorf("with %d committed, the notice is repeated", committed)
		}
	}
}

func TestOnlyTheLeaderOfATermAnnouncesItsCommits(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, _ := threeNodes(t)
		applied, err := b.propose("x")
		cluster.must(err)
		term := a.raft.CurrentTerm()
		got := [3]uint64{a.appliedIndexIfLeader(term), a.appliedIndexIfLeader(term - 1), b.appliedIndexIfLeader(term)}
		if want := [3]uint64{applied.Index}; got != want {
			t.Errorf("the leader, its former term and a follower announce %v, want %v", got, want)
		}
	})
}
