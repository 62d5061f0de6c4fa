package api_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestNoApproverCanBeLostWhomARuleNeeds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 4})
		m := c.Leader()
		for _, step := range []struct {
			key              string
			approvals, spare int
		}{{"a", 2, 2}, {"b", 3, 1}, {"c", 4, 0}} {
			id := clustertest.OpenStricterRule(c, step.key, step.approvals)
			c.Approve(id, 1)
			c.Done(id)
			s, warnings := clustertest.StatusOn(c, m, api.TopicWeakness)
			if s.CanLose.Operators != step.spare || strings.Contains(warnings, "would lock key "+step.key) != (step.spare == 0) {
				t.Errorf("with %d of 4 approvers, %d keys can be lost: %s", step.approvals, s.CanLose.Operators, warnings)
			}
		}
	})
}

// A ceremony cannot be opened at a node whose required sink fails.
func TestNoRestoreWhileAllRequiredSinksFail(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		c := nodetest.Start(t, 2)
		virtualtime.Sleep(time.Minute) // for the command version
		for i, m := range c.Members {
			m.Close()
			m.Config.AuditSinks = []node.AuditSink{{URL: "file:" + filepath.Join(dir, m.Name, "audit"), Required: true}}
			m.Start()
			virtualtime.Sleep(10 * time.Second)
			if s, _ := clustertest.StatusOn(c, c.Members[0], api.TopicRestore); s.Restore.Possible != (i == 0) {
				t.Errorf("with %d of 2 sinks failing: %+v", i+1, s.Restore)
			}
		}
		if err := os.Mkdir(filepath.Join(dir, c.Members[1].Name), 0o700); err != nil {
			t.Fatal(err)
		}
		c.Eventually("a restore works again", func() bool {
			s, _ := clustertest.StatusOn(c, c.Members[0], api.TopicRestore)
			return s.Restore.Possible
		})
	})
}

// setDistance sets the round trip between all members, and restarts them with a greatest one.
func setDistance(c *nodetest.Cluster, actual, greatest time.Duration) {
	c.CrashAll()
	for _, m := range c.Members {
		for _, other := range c.Members {
			if m != other {
				c.Network.Delay(m.Host, other.Host, actual/2)
			}
		}
		m.Config.Timing.RoundTrip = greatest
		m.Start()
	}
}

func TestMembersWorkAtTheGreatestRoundTrip(t *testing.T) {
	testtier.Long(t)
	for _, trip := range []struct{ actual, greatest time.Duration }{{200 * time.Millisecond, 0}, {time.Second, time.Second}} {
		t.Run(trip.actual.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				if c.Members[0].Embedder != nil {
					t.Skip("the timeouts of a host's log are the host's")
				}
				setDistance(c, trip.actual, trip.greatest)
				for _, round := range []string{"first", "second"} {
					virtualtime.Sleep(time.Minute)
					leader := c.Leader()
					for _, m := range c.Members {
						if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: round + m.Name, Type: hsm.ECDSAP256}); err != nil {
							t.Fatal(err)
						}
						if s, warnings := clustertest.StatusOn(c, m, api.TopicDistance); !s.Quorum || s.CanLose.Nodes != 1 || s.StateAgeSeconds != 0 ||
							warnings != "" {
							t.Fatalf("%s: state age %v: %q", m.Name, s.StateAgeSeconds, s.Warnings)
						}
					}
					var drill api.Ceremony
					clustertest.Call(c, c.Follower(), api.DKEKDrill, api.DrillRequest{}, &drill)
					for row := range leader.View().Ceremonies() {
						if row.ID.String() == drill.ID {
							c.Approve(row.ID, 1)
							c.Done(row.ID)
						}
					}
					if c.Leader() != leader {
						t.Fatal("the leader has changed")
					}
					leader.Restart()
				}
				virtualtime.Sleep(time.Minute)
			})
		})
	}
}

func TestStatusNamesMembersThatAreTooFarApart(t *testing.T) {
	testtier.Long(t)
	for _, trip := range []time.Duration{300 * time.Millisecond, 1200 * time.Millisecond} {
		t.Run(trip.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				for _, m := range c.Members[1:] {
					c.Network.Delay(c.Members[0].Host, m.Host, trip/2)
				}
				virtualtime.Sleep(time.Minute)
				_, warnings := clustertest.StatusOn(c, c.Members[1], api.TopicDistance)
				own, _, _ := strings.Cut(warnings, "\n") // the other members' warnings follow
				if !strings.Contains(own, "node-0 ("+words.Duration(trip)+")") || strings.Contains(own, "node-2") {
					t.Errorf("the warning is %q", warnings)
				}
				if trip > time.Second || clustertest.Hosted() { // no setting helps
					return
				}
				for _, m := range c.Members {
					m.Config.Timing.RoundTrip = trip + trip/4
					m.Restart()
					virtualtime.Sleep(time.Minute)
				}
				for _, m := range c.Members {
					clustertest.MakeKey(t, m, m.Name)
					if _, warnings := clustertest.StatusOn(c, m, api.TopicDistance); warnings != "" {
						t.Errorf("%s, with round-trip set: %s", m.Name, warnings)
					}
				}
			})
		})
	}
}

// A voter of the host's log counts for its majority, even without a custodian.
func TestAVoterWithoutCustodianCountsAsLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
		if err := c.Leader().Embedder.AddVoter("down", "127.0.3.1:7000", 0, time.Second).Error(); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(5 * time.Second)
		s, warning := clustertest.StatusOn(c, c.Leader(), api.TopicMargin)
		if s.CanLose.Voters != 0 {
			t.Errorf("with 3 of 4 voters: %+v", s.CanLose)
		}
		if !strings.Contains(warning, "without a custodian") || strings.Contains(warning, "missing nodes") {
			t.Errorf("no member is missing, but the warning is %q", warning)
		}
	})
}
