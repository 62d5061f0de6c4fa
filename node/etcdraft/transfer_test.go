package etcdraft_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/quorum"
	"go.etcd.io/raft/v3/tracker"

	"github.com/keycustodian/keycustodian/node/etcdraft"
)

// makeLead makes a member lead the program's log.
func (g *group) makeLead(h *host) {
	g.t.Helper()
	if err := g.leader().log.Transfer(g.t.Context(), nameOf(h.id)); err != nil {
		g.t.Fatal(err)
	}
	g.Eventually("it knows that it leads", func() bool { return h.log.Leader() == nameOf(h.id) })
}

// While a program leads whose custodian is in no cluster, no key can be made. It hands on the lead.
func TestAProgramHandsOnTheLead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		added := g.add()
		added.start(nil)
		g.change("v4", voter(1), voter(2), voter(3), voter(4))
		g.makeLead(added)
		time.Sleep(time.Minute)
		if leader := added.log.Leader(); leader != nameOf(added.id) {
			t.Fatalf("%s leads before anybody hands on the lead", leader)
		}
		go added.HandOnLead(t.Context())
		time.Sleep(10 * time.Second)
		if leader := added.log.Leader(); leader == "" || leader == nameOf(added.id) {
			t.Errorf("%q leads", leader)
		}
		g.create(g.hosts[0], "after")
	})
}

// A transfer to a member that cannot be reached fails, and this member goes on leading. The next
// attempt has to wait, since the log takes no entries meanwhile.
func TestATransferThatFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startGroup(t, 3)
		leader, cut := g.leader(), g.follower()
		g.isolate(cut, true)
		if err := leader.log.Transfer(t.Context(), nameOf(cut.id)); err == nil || !strings.Contains(err.Error(), "is unreachable") {
			t.Errorf("to a member that is cut off: %v", err)
		}
		g.create(leader, "since")
		g.isolate(cut, false)
		if err := leader.log.Transfer(t.Context(), nameOf(cut.id)); err == nil || leader.log.MayTransfer() {
			t.Errorf("it tries again at once: %v", err)
		}
		time.Sleep(20 * electionTick * tickTime)
		if !leader.log.MayTransfer() {
			t.Error("it never tries again")
		}
		g.makeLead(cut)
		if leader.log.MayTransfer() || !cut.log.MayTransfer() {
			t.Error("only the new leader may transfer the lead")
		}
	})
}

// transferNode is a raft.Node with two voters. A test says what follows a transfer.
type transferNode struct {
	raft.Node
	transfer func()
}

func (n transferNode) TransferLeadership(context.Context, uint64, uint64) { n.transfer() }
func (transferNode) Stop()                                                {}
func (transferNode) Status() raft.Status {
	return raft.Status{Config: tracker.Config{Voters: quorum.JointConfig{{1: {}, 2: {}}}}}
}

// A transfer succeeds only if the right member leads after it.
func TestOutcomesOfATransfer(t *testing.T) {
	var l *etcdraft.Log
	var cancel context.CancelFunc
	for name, test := range map[string]struct {
		to    string
		after func()
		want  string // in the error; "": none
	}{
		"it leads": {"2", func() {
			l.Observe(raft.Ready{SoftState: &raft.SoftState{RaftState: raft.StateFollower}})
			l.Observe(follows)
		}, ""},
		"another one leads":        {"2", func() { l.Observe(raft.Ready{SoftState: &raft.SoftState{Lead: 3}}) }, "another member"},
		"this one leads again":     {"2", func() { l.Observe(leads) }, "another member"},
		"the log is stopped":       {"2", func() { l.Stop() }, raft.ErrStopped.Error()},
		"the caller has ended":     {"2", func() { cancel() }, context.Canceled.Error()},
		"this one leads already":   {"1", func() { t.Error("raft is asked") }, ""},
		"there is no such a voter": {"3", func() { t.Error("raft is asked") }, "no voter 3"},
	} {
		ctx, end := context.WithCancel(t.Context())
		log, err := etcdraft.New(transferNode{transfer: test.after}, config(), etcdraft.Options{})
		if err != nil {
			t.Fatal(err)
		}
		l, cancel = log, end
		if err := l.Transfer(ctx, "2"); err == nil || l.MayTransfer() {
			t.Errorf("%s: before this member leads: %v", name, err)
		}
		l.Observe(leads)
		err = l.Transfer(ctx, test.to)
		if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: %v", name, err)
		}
		end()
	}
}
