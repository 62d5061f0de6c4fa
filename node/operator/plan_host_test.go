package operator_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// startHosts makes the hosts of the nodes one Raft group, which the last one leads.
func (s *site) startHosts() {
	var group raft.Configuration
	for _, m := range s.nodes {
		group.Servers = append(group.Servers, clustertest.ServerOf(m))
		go m.HandOnLead(s.T.Context())
	}
	must(s.T, s.nodes[2].Embedder.BootstrapCluster(group).Error())
	s.lead(s.nodes[2])
}

// lead makes the host of a node the leader, if it has one.
func (s *site) lead(next *nodetest.Member) {
	if next.Embedder == nil {
		return
	}
	to := clustertest.ServerOf(next)
	s.Eventually(next.Name+" leads", func() (known bool) {
		known = true
		for _, m := range s.nodes {
			if m != next && m.Embedder.State() == raft.Leader {
				m.Embedder.LeadershipTransferToServer(to.ID, to.Address).Error()
			}
			_, leader := m.Embedder.LeaderWithID()
			known = known && leader == to.ID
		}
		return known
	})
}

func TestAHostedSetupSurvivesInterruptionsAndNewLeaders(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{Hosted: true})
		s.both(func(ctx context.Context, f *founder) error {
			for seen, moved, reached := map[string]bool{}, -1, 0; ; {
				once, interrupt := context.WithCancel(ctx)
				err := s.run(once, f, s.setup, func(done int, detail string) {
					if reached = done; !seen[detail] {
						seen[detail] = true
						interrupt()
					}
				})
				interrupted := once.Err() != nil
				if interrupt(); !interrupted || ctx.Err() != nil {
					return err
				} else if f == s.people[0] && reached > moved { // at first to servers whose nodes have not joined
					moved = reached
					s.lead(s.nodes[[]int{1, 1, 2, 0}[reached%4]])
				}
			}
		})
		s.checkResult(0, 1, 0)
	})
}

func TestAHostedSetupAsksForTheLeadership(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{Hosted: true, Configure: func(m *nodetest.Member) {
			m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return struct{ node.HostLog }{log} } // no transfer
		}})
		var tasks []string
		s.both(func(ctx context.Context, f *founder) error {
			return s.run(ctx, f, s.setup, func(done int, detail string) {
				if f != s.people[0] {
					return
				} else if task := clustertest.AdministerHost(s.nodes, detail); task != "" {
					tasks = append(tasks, task)
				} else if done == 1 && detail == "" {
					s.lead(s.nodes[2])
				}
			})
		})
		if s.checkResult(0, 1, 0); !slices.Equal(tasks, []string{"transfer node-1", "transfer node-1"}) {
			t.Error(tasks)
		}
	})
}

// The first node by name cannot lead, so another one creates the cluster.
func TestAHostedSetupIncludesNonvoters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, nodetest.Options{Hosted: true})
		must(t, s.nodes[2].Embedder.DemoteVoter(clustertest.ServerOf(s.nodes[0]).ID, 0, 0).Error())
		virtualtime.Sleep(time.Second)
		s.both(s.runWithInterruptions)
		s.checkResult(0, 1, 0)
		if m, _ := s.nodes[2].View().Member(s.nodes[0].ID()); m.Voter {
			t.Errorf("%s has become a voter", m.Name)
		}
	})
}

func TestAHostsNonvoterReplacesANode(t *testing.T) {
	withReplacementOn(t, true, func(t *testing.T, r *replacing) {
		spare := r.prepare("d")
		server := clustertest.ServerOf(spare)
		must(t, r.Leader().Embedder.AddNonvoter(server.ID, server.Address, 0, 0).Error())
		const steps = "join provision reshare remove backup"
		r.wantPlan(steps)
		r.finish(steps)
		clustertest.CheckSignAt(t, spare, "k")
		if m, _ := spare.View().Member(spare.ID()); m.Voter || fmt.Sprint(slices.Compact(r.hostTasks)) != "[remove node-0]" {
			t.Errorf("voter: %v; the host was asked for %v", m.Voter, r.hostTasks)
		}
	})
}

func TestAHostedSetupIsRefusedBeforeAnyChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, ctx := newSite(t, nodetest.Options{Hosted: true}), t.Context()
		alice, leader, two := s.people[0], s.nodes[2], s.setup
		two.Nodes = two.Nodes[:2]
		wantText(t, s.run(ctx, alice, two, nil), `server "node-3" must be included`)

		op := s.connect(alice)
		defer op.Close()
		_, err := op.Client().SetupEnter(ctx, api.SetupEnterRequest{TransferLead: true})
		wantText(t, err, "0 of the 2 approvals")

		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		s.checkUnchanged()

		s.lead(leader)
		begin := api.InitRequest{Operators: s.setup.People[:2]}
		_, err = s.Socket(leader).ClusterInit(ctx, begin)
		must(t, err)
		s.lead(s.nodes[0])
		virtualtime.Sleep(time.Second)
		_, err = s.Socket(s.nodes[0]).ClusterInit(ctx, begin)
		wantText(t, err, "already contains cluster")
		wantText(t, s.run(ctx, alice, two, nil), "already contains the cluster")
		s.nodes = s.nodes[:2]
		s.checkUnchanged()
	})
}

func TestAHostedReplacementWaitsForTheHost(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		runs                bool
		spare, steps, tasks string
	}{
		"dead":      {false, "d", "remove join provision reshare backup", "[remove node-0 add node-3]"},
		"leader":    {true, "d", "join provision reshare remove backup", "[add node-3 remove node-0]"},
		"same name": {false, "node-0", "remove join provision reshare backup", "[]"},
	} {
		t.Run(name, func(t *testing.T) {
			withReplacementOn(t, true, func(t *testing.T, r *replacing) {
				if !row.runs {
					r.lose(r.old)
				}
				spare := r.prepare(row.spare)
				review := fmt.Sprint(r.wantPlan(row.steps).Lines)
				if strings.Contains(review, "must remove the server node-0") != (row.spare == "d") || strings.Contains(review, "loss of 0 nodes") {
					t.Error(review)
				}
				r.interruptEverywhere()
				r.finish(row.steps)
				clustertest.CheckSignAt(t, spare, "k")
				if h := r.status().HostLog; fmt.Sprint(slices.Compact(r.hostTasks)) != row.tasks || h.WithoutCustodian != nil {
					t.Errorf("%v, %+v", r.hostTasks, h)
				}
			})
		})
	}
}

// The removal of the leader's custodian leaves the host's log without a leader that can change anything.
func TestTheHostsLeaderIsStolen(t *testing.T) {
	withReplacementOn(t, true, func(t *testing.T, r *replacing) {
		if r.Leader() != r.old {
			t.Fatal("another member leads")
		}
		r.request.Stolen = true
		r.wantPlan("remove reshare deal rewrap refill refill drop backup")
		if d := r.status().DKEK.FormerDevices; len(d) != 1 || d[0].Lost == "" {
			t.Errorf("the device is not recorded as lost: %+v", d)
		}
	})
}

func TestAStolenLeaderOfTheHostKeepsTheLead(t *testing.T) {
	withReplacementOn(t, true, func(t *testing.T, r *replacing) {
		r.request.Stolen = true
		r.stopHandingOn()
		for range 2 {
			_, err := r.plan()
			if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) || !strings.Contains(err.Error(), r.old.Name+" leads") ||
				!strings.Contains(operator.Hint(err), "host program's administrator") || len(r.status().Members) != 2 {
				t.Fatalf("%v; %s", err, operator.Hint(err))
			}
		}
		must(t, r.old.Embedder.RemoveServer(clustertest.ServerOf(r.old).ID, 0, 0).Error())
		r.wantPlan("remove reshare deal rewrap refill refill drop backup")
		if d := r.status().DKEK.FormerDevices; len(d) != 1 || d[0].Lost == "" {
			t.Errorf("the device is not recorded as lost: %+v", d)
		}
	})
}
