package node_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// otherProgram starts a program whose custodian is in no cluster, and makes it a voter of the host's
// log.
func otherProgram(f *clustertest.Fixture) *nodetest.Member {
	f.T.Helper()
	m := f.NewMember()
	m.Start()
	if err := f.Leader().Embedder.AddVoter(raft.ServerID(m.Name), raft.ServerAddress(m.Host+":7300"), 0, 0).Error(); err != nil {
		f.T.Fatal(err)
	}
	return m
}

// hostLeader makes a member's program lead the host's log.
func hostLeader(f *clustertest.Fixture, m *nodetest.Member) {
	f.T.Helper()
	f.Eventually(m.Name+" leads the host's log", func() bool {
		for _, other := range f.Members {
			if other.Node != nil && other != m && other.Embedder.State() == raft.Leader {
				other.Embedder.LeadershipTransferToServer(raft.ServerID(m.Name), raft.ServerAddress(m.Host+":7300")).Error()
			}
		}
		return m.Embedder.State() == raft.Leader
	})
}

// While a program without a custodian in the cluster leads the host's log, nothing can be changed.
// The refusal says why and names that program. It is not about a majority.
func TestAHostLeaderWithoutACustodian(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		m := otherProgram(f)
		hostLeader(f, m)
		for _, member := range f.Members[:3] {
			_, err := member.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.Ed25519})
			var led *node.HostLeaderError
			if !errors.Is(err, node.ErrNoLeader) || !errors.As(err, &led) || led.Leader != m.Name || strings.Contains(err.Error(), "majority") {
				t.Errorf("%s: %v", member.Name, err)
			}
			f.CheckSign(member, "before")
		}
		hostLeader(f, f.Members[0])
		// A node that has long had no leader refuses at once, until it hears of the new one.
		f.Eventually("the follower knows the new leader", func() bool {
			_, leader := f.Members[1].Embedder.LeaderWithID()
			return string(leader) == f.Members[0].Name
		})
		synctest.Wait()
		f.Create(f.Members[1], "after", hsm.Ed25519)
	})
}

// Status and refusals say which member leads the host's log and why it can change nothing, and name
// the commands that mend it.
func TestWhatIsSaidOfTheHostsLeader(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, test := range clustertest.SampleCases(t, map[string]struct {
		leads func(f *clustertest.Fixture) *nodetest.Member
		mends string
	}{
		"it has no custodian": {func(f *clustertest.Fixture) *nodetest.Member {
			m := otherProgram(f)
			hostLeader(f, m)
			return m
		}, "nodectl cluster change --add"},
		"its custodian is down": {func(f *clustertest.Fixture) *nodetest.Member {
			m := f.Leader()
			m.Node.Close(f.T.Context()) // its host goes on
			return m
		}, "nodectl seal enter"},
	}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
				b, asked := clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key), f.Follower()
				status := clustertest.Decode[api.Status](t, b.Get(asked, "/v1/status"))
				if !status.Quorum || status.HostLog == nil || len(status.HostLog.WithoutCustodian) != 0 || slices.Contains(status.Topics, api.TopicLeader) {
					t.Errorf("at first: %+v", status)
				}
				m := test.leads(f)
				virtualtime.Sleep(30 * time.Second)
				status = clustertest.Decode[api.Status](t, b.Get(asked, "/v1/status"))
				at := slices.Index(status.Topics, api.TopicLeader)
				if status.Quorum || status.HostLog.Leader != m.Name || at < 0 || !strings.Contains(status.Warnings[at], m.Name) ||
					!strings.Contains(status.Warnings[at], test.mends) {
					t.Errorf("%+v", status)
				}
				if without := slices.Contains(f.Members[:3], m); slices.Contains(status.HostLog.WithoutCustodian, m.Name) == without ||
					slices.Contains(status.Topics, api.TopicHost) == without {
					t.Errorf("%+v", status)
				}
				refused := b.Post(asked, "/v1/tokens", api.TokenCreateRequest{Fingerprint: strings.Repeat("cd", 32)}).APIError()
				if refused.Code != api.CodeNoQuorum || !strings.Contains(refused.Message, m.Name) || !strings.Contains(refused.Hint, test.mends) ||
					strings.Contains(refused.Message, "majority") {
					t.Errorf("%+v", refused)
				}
			})
		})
	}
}

// A program hands on the lead if its node can do less than another one. It does not try again and
// again, and keeps the lead where nobody else could do more.
func TestAProgramHandsOnTheLead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, test := range clustertest.SampleCases(t, map[string]struct {
		leads func(f *clustertest.Fixture) *nodetest.Member
		stays bool
	}{
		"its node is in no cluster": {func(f *clustertest.Fixture) *nodetest.Member { return otherProgram(f) }, false},
		"its device is blank": {func(f *clustertest.Fixture) *nodetest.Member {
			m := f.Follower()
			m.Crash()
			m.NewDevice()
			m.Start()
			return m
		}, false},
		"its node is ready": {func(f *clustertest.Fixture) *nodetest.Member { return f.Follower() }, true},
		"no other node answers": {func(f *clustertest.Fixture) *nodetest.Member {
			m := otherProgram(f)
			for _, other := range f.Members[:3] {
				other.Node.Close(f.T.Context()) // its host goes on
			}
			return m
		}, true},
	}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
				m := test.leads(f)
				hostLeader(f, m)
				term := m.Embedder.CurrentTerm()
				go m.HandOnLead(t.Context())
				virtualtime.Sleep(time.Minute)
				if stays := m.Embedder.State() == raft.Leader; stays != test.stays {
					t.Errorf("it leads: %v", stays)
				}
				if now := m.Embedder.CurrentTerm(); test.stays && now != term || now > term+1 {
					t.Errorf("%d elections", now-term)
				}
				if !test.stays {
					f.Create(f.Members[0], "after", hsm.Ed25519)
				}
			})
		})
	}
}

// counted counts log messages with a text.
type counted struct {
	text  string
	count atomic.Int32
}

func (c *counted) Enabled(context.Context, slog.Level) bool { return true }
func (c *counted) WithAttrs([]slog.Attr) slog.Handler       { return c }
func (c *counted) WithGroup(string) slog.Handler            { return c }
func (c *counted) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, c.text) {
		c.count.Add(1)
	}
	return nil
}

// After a transfer that failed, a second one in the same term could stop the host's log.
func TestTheLeadIsHandedOnOnceInATerm(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		failed := &counted{text: "failed to transfer the host program's Raft leadership"}
		f := clustertest.Start(t, 4, nodetest.Options{Hosted: true, Logger: slog.New(failed)})
		m := otherProgram(f)
		hostLeader(f, m)
		for _, other := range f.Members[1:4] {
			other.Node.Close(t.Context()) // its host goes on
		}
		f.Members[0].Embedder.Shutdown() // only its node goes on
		f.Network.Delay(m.Host, f.Members[0].Host, 100*time.Millisecond)
		for range 2 { // Join can try at the same time
			go m.HandOnLead(t.Context())
		}
		virtualtime.Sleep(time.Minute)
		if n := failed.count.Load(); n != 1 {
			t.Errorf("%d transfers failed, want 1", n)
		}
	})
}

// A program that leads the host's log can still join with a token that was made before.
func TestTheHostsLeaderJoins(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		token := f.Token()
		m := otherProgram(f)
		hostLeader(f, m)
		if err := m.Node.Join(t.Context(), token); err != nil {
			t.Fatal(err)
		}
		f.Create(f.Members[0], "after", hsm.Ed25519)
	})
}

// Before a cluster exists, the lead stays where it is: the cluster begins there.
func TestTheLeadStaysUntilThereIsACluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
		var group raft.Configuration // of two other programs, which have no cluster yet
		programs := []*nodetest.Member{c.NewMember(), c.NewMember()}
		for _, m := range programs {
			m.Start()
			group.Servers = append(group.Servers, raft.Server{ID: raft.ServerID(m.Name), Address: raft.ServerAddress(m.Host + ":7300")})
			go m.HandOnLead(t.Context())
		}
		for _, m := range programs {
			if err := m.Embedder.BootstrapCluster(group).Error(); err != nil {
				t.Fatal(err)
			}
		}
		virtualtime.Sleep(10 * time.Second)
		term := programs[0].Embedder.CurrentTerm()
		virtualtime.Sleep(time.Minute)
		if _, leader := programs[0].Embedder.LeaderWithID(); leader == "" || programs[0].Embedder.CurrentTerm() != term {
			t.Errorf("%q leads after %d elections", leader, programs[0].Embedder.CurrentTerm()-term)
		}
	})
}

// While the custodian of the host's leader is down, the others use keys as without a majority. After
// that they are not ready, and say why.
func TestTheCustodianOfTheHostsLeaderStaysDown(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Now: func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
		alice := clustertest.AddUser(f, "alice", []string{""}, fsm.Sign)
		f.Create(f.Leader(), "k", hsm.Ed25519)
		virtualtime.Sleep(time.Minute)
		down := f.Leader()
		down.Node.Close(t.Context()) // its host goes on
		for _, old := range []bool{false, true} {
			if old {
				ahead.Store(int64(2 * time.Hour))
			}
			virtualtime.Sleep(time.Minute)
			for _, m := range clustertest.Others(f.Cluster, down) {
				_, used := clustertest.UseAs(t.Context(), m.Node, alice, keys.Operation{Key: "k", Verb: fsm.Sign, Input: []byte("text")})
				for what, err := range map[string]error{"a use": used, "Ready": m.Ready()} {
					var led *node.HostLeaderError
					if errors.Is(err, node.ErrStale) != old || errors.As(err, &led) != old || !old && err != nil {
						t.Errorf("%s: %s: too old is %v, and the error %v", m.Name, what, old, err)
					}
				}
				if old && !strings.Contains(clustertest.APIOf(m.Node).ToAPIError(used).Hint, "transfer Raft leadership to another member") {
					t.Errorf("%s: the hint is %s", m.Name, clustertest.APIOf(m.Node).ToAPIError(used).Hint)
				}
			}
		}
	})
}
