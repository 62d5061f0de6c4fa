package members_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node whose data folder was put back to a copy is refused before it votes or acknowledges
// anything. This holds for followers and leaders, and even if the copy lacks only a few
// entries. The others remember what the node had, even after they were restarted.
func TestARolledBackFolderIsRefused(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for _, role := range []string{"follower", "leader", "follower, and the others restarted"} {
		t.Run(role, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				m := c.Follower()
				if role == "leader" {
					m = c.Leader()
				}
				image := copyMemory(t, m.Config.Memory)
				clustertest.MakeKeys(t, c.Leader(), "k", 5)
				virtualtime.Sleep(time.Second)
				m.Crash()
				others := slices.DeleteFunc(slices.Clone(c.Members), func(o *nodetest.Member) bool { return o == m })
				if strings.Contains(role, "restarted") {
					for _, o := range others {
						o.Restart()
					}
				}
				m.Config.Memory = image
				c.Network.Resume(m.Host)
				opened, err := node.Open(t.Context(), m.Config)
				var refused *node.RolledBackError
				if !errors.As(err, &refused) {
					if err == nil {
						opened.Close(t.Context())
					}
					t.Fatalf("started on an old copy: %v", err)
				}
				if !slices.ContainsFunc(others, func(o *nodetest.Member) bool { return o.Addr() == refused.Peer }) {
					t.Errorf("does not name who remembers: %+v", refused)
				}
				if last := clustertest.LastLogIndex(c.Leader().Node); refused.Known <= refused.Last || refused.Known > last {
					t.Errorf("%+v, and the log is at %d", refused, last)
				}
				if role != "follower" {
					return
				}
				clustertest.Call(c, c.Leader(), api.MemberRemove, api.MemberRemoveRequest{Node: m.Name}, new(api.Ack))
				clustertest.WipeMember(m)
				clustertest.JoinAgain(t, c, m)
				clustertest.ReplaceDevice(t, c, m, "k-4")
			})
		})
	}
}

// A node that reaches nobody starts. Later, no member sends it the lost entries before
// telling it what it had.
func TestARollbackIsNoticedAfterALonelyStart(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		image := copyMemory(t, m.Config.Memory)
		clustertest.MakeKeys(t, c.Leader(), "k", 5)
		virtualtime.Sleep(time.Second)
		m.Crash()
		m.Config.Memory = image
		c.Network.Isolate(m.Host)
		m.Start()
		metAndStopped(c, m)
	})
}

// metAndStopped heals the network, and waits until a member has told the node that it was
// rolled back, which stops the node.
func metAndStopped(c *nodetest.Cluster, m *nodetest.Member) {
	c.T.Helper()
	c.Network.HealAll()
	c.Eventually("it has stopped", func() bool { return m.Err() != nil })
	var rolledBack *node.RolledBackError
	if !errors.As(m.Err(), &rolledBack) {
		c.T.Errorf("it stopped for another reason: %v", m.Err())
	}
}

// Often only the leader remembers what a follower had. Its answer counts even if it comes
// last, or after the start.
func TestOneMemberThatRemembersIsEnough(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	rollBack := func(t *testing.T) (*nodetest.Cluster, *nodetest.Member, *nodetest.Member) {
		c := nodetest.Start(t, 5)
		m, leader := c.Follower(), c.Leader()
		image := copyMemory(t, m.Config.Memory)
		clustertest.MakeKeys(t, leader, "k", 2)
		virtualtime.Sleep(time.Second)
		m.Crash()
		m.Config.Memory = image
		c.Network.Resume(m.Host)
		return c, m, leader
	}
	t.Run("it answers last", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, m, leader := rollBack(t)
			c.Network.Delay(m.Host, leader.Host, 30*time.Millisecond)
			opened, err := node.Open(t.Context(), m.Config)
			var refused *node.RolledBackError
			if !errors.As(err, &refused) || refused.Peer != leader.Addr() {
				t.Errorf("the node started, or another member refused it: %v", err)
			}
			if err == nil {
				opened.Close(t.Context())
			}
		})
	})
	t.Run("it is met after the start", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, m, leader := rollBack(t)
			c.Network.Partition(m.Host, leader.Host)
			m.Start()
			metAndStopped(c, m)
		})
	})
}

// A follower sends no Raft requests, so only the background checks query it after the start. They must
// do so even if the node starts with an empty state.
func TestRollbackCheckIsRetriedWithAnEmptyState(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		followers := clustertest.Others(c, c.Leader())
		m, witness := followers[0], followers[1]
		id := raft.ServerID(m.ID().String())
		virtualtime.Sleep(time.Second)
		m.Crash()
		clustertest.MembersOf(witness.Node).PeerIndexes.Advance(id, 1000)
		c.Network.Isolate(m.Host)
		clustertest.ForgetCommits(m)
		m.Start()
		virtualtime.Sleep(time.Second)
		if index := m.View().Index(); index != 0 {
			t.Fatalf("the state is at index %d, want an empty state", index)
		}
		metAndStopped(c, m)
	})
}

// A start does not wait the full time for a member whose process is down, if a majority
// of the others answers.
func TestAStartDoesNotWaitForWhoIsDown(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		down := c.Follower()
		down.Crash()
		m := c.Follower()
		m.Crash()
		began := time.Now()
		m.Start()
		if took := time.Since(began); took >= 2*time.Second {
			t.Errorf("it started after %v", took)
		}
		down.Start()
		virtualtime.Sleep(5 * time.Second)
		running(t, c)
	})
}

// Every start asks the other members, and lawful changes never lead to a refusal.
func TestNoFalseAlarmOfARollback(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	t.Run("restarts under load", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 3)
			for round, m := range slices.Concat(c.Members, c.Members) {
				var load sync.WaitGroup
				c.Leader()
				for _, o := range c.Members {
					load.Go(func() {
						for i := range 5 { // errors do not matter here
							_, _ = o.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprintf("%d-%s-%d", round, o.Name, i), Type: hsm.ECDSAP256})
						}
					})
					if o == m {
						load.Wait()
					}
				}
				m.Crash()
				load.Wait()
				m.Start()
			}
			virtualtime.Sleep(10 * time.Second)
			running(t, c)
		})
	})
	t.Run("an uncommitted tail is cut", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 5)
			virtualtime.Sleep(5 * time.Second)
			leader, follower := c.Leader(), c.Follower()
			before := clustertest.LastLogIndex(leader.Node)
			rest := slices.DeleteFunc(slices.Clone(c.Members), func(o *nodetest.Member) bool { return o == leader || o == follower })
			for _, o := range rest {
				c.Network.Partition(leader.Host, o.Host)
				c.Network.Partition(follower.Host, o.Host)
			}
			var proposals sync.WaitGroup
			short, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			for i := range 40 { // the follower has them too
				proposals.Go(func() {
					body := &fsm.TokenCreate{Fingerprint: dkek.Fingerprint{byte(i + 1)}, Name: "lost", Expires: leader.Now().Add(time.Hour).UnixMilli()}
					_ = leader.ProposeAs(short, c.Operators[0].Public().Fingerprint(), body)
				})
			}
			proposals.Wait()
			c.Eventually("another leads", func() bool { return slices.ContainsFunc(rest, func(o *nodetest.Member) bool { return o.Leads() }) })
			tail := clustertest.LastLogIndex(follower.Node)
			follower.Crash()
			c.Network.HealAll()
			c.Eventually("the tail is cut", func() bool { return clustertest.LastLogIndex(leader.Node) < tail })
			follower.Start()
			t.Logf("committed up to about %d, tail up to %d, now at %d", before, tail, clustertest.LastLogIndex(leader.Node))
			virtualtime.Sleep(10 * time.Second)
			leader.Restart()
			follower.Restart()
			virtualtime.Sleep(10 * time.Second)
			running(t, c)
		})
	})
	t.Run("cold start of all", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 3)
			clustertest.MakeKeys(t, c.Leader(), "k", 3)
			virtualtime.Sleep(2 * time.Second)
			c.CrashAll()
			began := time.Now()
			var starts sync.WaitGroup
			for _, m := range c.Members {
				starts.Go(m.Start)
			}
			starts.Wait()
			if took := time.Since(began); took >= 3*time.Second {
				t.Errorf("they waited for each other: %v", took)
			}
			c.Leader()
			virtualtime.Sleep(10 * time.Second)
			running(t, c)
		})
	})
	t.Run("without the others", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 3)
			clustertest.MakeKeys(t, c.Leader(), "k", 3)
			c.CrashAll()
			began := time.Now()
			c.Members[1].Start()
			if took := time.Since(began); took < 3*time.Second || took > 4*time.Second {
				t.Errorf("alone, it started after %v", took)
			}
			c.Members[2].Start()
			clustertest.MakeKeys(t, c.Leader(), "after", 1)
			c.Members[0].Start()
			virtualtime.Sleep(10 * time.Second)
			running(t, c)
		})
	})
	t.Run("the only member", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 1)
			began := time.Now()
			c.Members[0].Restart()
			if took := time.Since(began); took > time.Second {
				t.Errorf("it waited %v although there is no other member", took)
			}
			c.Leader()
			running(t, c)
		})
	})
}

func running(t *testing.T, c *nodetest.Cluster) {
	t.Helper()
	for _, m := range c.Members {
		if err := m.Err(); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}
