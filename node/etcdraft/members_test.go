package etcdraft_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
)

// change makes the leader propose changes such as "l4" or "v4 r2", and waits until they are in force.
// Several at once take joint consensus.
func (g *group) change(changes string, want ...node.HostMember) {
	g.t.Helper()
	parsed, err := raftpb.ConfChangesFromString(changes)
	if err != nil {
		g.t.Fatal(err)
	}
	if err := g.leader().log.ProposeConfChange(g.t.Context(), &raftpb.ConfChangeV2{Changes: parsed}); err != nil {
		g.t.Fatal(err)
	}
	g.Eventually(changes, func() bool { return slices.Equal(g.leader().log.Members(), want) })
}

func voter(id uint64) node.HostMember { return node.HostMember{Name: nameOf(id), Voter: true} }

// A new member joins as a learner. It then takes the place of another one, in one step by joint
// consensus: the custodian of that one is removed, and the new one votes.
func TestAMemberTakesThePlaceOfAnother(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		g.create(g.leader(), "before")
		gone := g.follower()
		id := gone.ID()
		added := g.add()
		added.start(nil)
		g.change("l4", voter(1), voter(2), voter(3), node.HostMember{Name: nameOf(4)})
		if err := added.Join(t.Context(), g.Token()); err != nil {
			t.Fatal(err)
		}
		var rest []node.HostMember
		for _, h := range g.hosts {
			if h != gone {
				rest = append(rest, voter(h.id))
			}
		}
		g.change("v4 r"+string(rune('0'+gone.id)), rest...)
		g.Eventually("the custodians are those of the members", func() bool {
			_, removed := g.leader().View().Removed(id)
			row, ok := g.leader().View().Member(added.ID())
			return removed && ok && row.Voter
		})
		time.Sleep(3 * electionTick * tickTime)
		if leader := gone.log.Leader(); leader != "" {
			t.Errorf("a removed member says that %s leads", leader)
		}
		gone.end()
		i := slices.IndexFunc(g.hosts, func(h *host) bool { return h != gone })
		g.create(g.hosts[i], "after") // the new one has no DKEK yet
		g.sign("after")
	})
}

// Without StepDownOnRemoval a leader goes on leading when it no longer votes. If one voter is left, raft
// confirms each read without asking that one, which may have elected itself.
func TestALeaderThatNoLongerVotes(t *testing.T) {
	for name, test := range map[string]struct {
		state  *raftpb.ConfState
		passes bool
	}{
		"it is the only voter":    {&raftpb.ConfState{Voters: []uint64{1}}, true},
		"two others are asked":    {&raftpb.ConfState{Voters: []uint64{2, 3}}, true},
		"a change is in progress": {&raftpb.ConfState{Voters: []uint64{2}, VotersOutgoing: []uint64{1, 2}}, true},
		"removed":                 {&raftpb.ConfState{Voters: []uint64{2}}, false},
		"made a learner":          {&raftpb.ConfState{Voters: []uint64{2}, Learners: []uint64{1}}, false},
	} {
		var l *etcdraft.Log
		confirms := fakeNode{read: func(_ context.Context, id []byte) error {
			l.Observe(raft.Ready{ReadStates: []raft.ReadState{{Index: 7, RequestCtx: id}}})
			return nil
		}}
		l, err := etcdraft.New(configured{confirms, test.state}, config(), etcdraft.Options{})
		if err != nil {
			t.Fatal(err)
		}
		l.Observe(leads)
		l.ApplyConfChange(&raftpb.ConfChangeV2{})
		l.Applied(7, nil, nil)
		if err := l.Barrier(t.Context()); (err == nil) != test.passes {
			t.Errorf("%s: the barrier returns %v", name, err)
		}
	}
}

// configured is a raft.Node in which every change of the members has the same result.
type configured struct {
	raft.Node
	state *raftpb.ConfState
}

func (c configured) ApplyConfChange(raftpb.ConfChangeI) *raftpb.ConfState { return c.state }

// A learner that is cut off has no leader after some seconds, although raft does not say so.
func TestALearnerThatIsCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 2)
		learner := g.add()
		learner.start(nil)
		g.change("l3", voter(1), voter(2), node.HostMember{Name: nameOf(3)})
		g.Eventually("it knows the leader", func() bool { return learner.log.Leader() != "" })
		g.isolate(learner, true)
		changed := learner.log.Changed()
		time.Sleep(3 * electionTick * tickTime)
		if leader := learner.log.Leader(); leader != "" {
			t.Errorf("it says that %s leads", leader)
		}
		select {
		case <-changed:
		default:
			t.Error("it does not report the change")
		}
		g.isolate(learner, false)
		g.Eventually("it knows the leader again", func() bool { return learner.log.Leader() != "" })
	})
}
