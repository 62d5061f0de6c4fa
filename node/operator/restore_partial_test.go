package operator_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// switchOnly runs the restore, and stops both operators' programs once count nodes have switched.
func (s *restoring) switchOnly(count int) {
	stopped, stop := context.WithCancel(s.T.Context())
	defer stop()
	s.inTurn(func(_ context.Context, f *founder) error {
		return s.restoreUntil(func(_ int, detail string) bool {
			if f == s.people[0] && strings.Contains(detail, "switching") {
				if count--; count < 0 {
					stop()
				}
			}
			return false
		})(stopped, f)
	})
	virtualtime.Sleep(time.Minute)
}

func TestARestoreThatEndsBetweenTwoSwitchesCanBeFinished(t *testing.T) {
	for name, test := range map[string]struct {
		lost, switched int
		expires        bool // otherwise it is cancelled
	}{
		"the survivor has switched": {lost: 2, switched: 1},
		"one new node has switched": {lost: 3, switched: 1, expires: true},
		"a majority has switched":   {lost: 2, switched: 2, expires: true},
	} {
		t.Run(name, func(t *testing.T) {
			withRestore(t, func(t *testing.T, s *restoring) {
				s.giveBackup("new.backup", 0, 1)
				s.replace(test.lost)
				s.request.Expires = 3 * time.Minute
				s.switchOnly(test.switched)
				if test.expires {
					virtualtime.Sleep(s.request.Expires)
				} else {
					alice := s.as(0)
					p, err := alice.PlanRestore(t.Context(), s.requestOf(s.people[0]))
					must(t, err)
					must(t, alice.CancelPlan(t.Context(), p, "a mistake"))
				}

				if test.switched > 1 {
					err := s.restoreOnce(t.Context(), s.people[0])
					if _, ok := errors.AsType[*operator.Blocked](err); !ok {
						t.Fatalf("with a node that is still blank: %v", err)
					}
					wantText(t, err, "only 2 of its 3 nodes")
					s.holdSwitched()
				} else if p, err := s.as(0).PlanRestore(t.Context(), s.requestOf(s.people[0])); err != nil {
					t.Fatal(err)
				} else if !strings.Contains(p.Headline, s.request.Lost[0]) {
					t.Errorf("the new nodes would not fence the lost members: %q", p.Headline)
				}
				s.inTurn(s.restoreOnce)
				s.checkRestored()
			})
		})
	}
}

// holdSwitched restarts the nodes that are not blank without Raft.
func (s *restoring) holdSwitched() {
	s.Refresh()
	var switched []*nodetest.Member
	for _, m := range s.nodes {
		if m.View().Incarnation() > s.cluster.Incarnation {
			switched = append(switched, m)
		}
	}
	s.CrashAll(switched...)
	for _, m := range switched {
		must(s.T, node.Hold(m.Config))
		m.Start()
	}
}

// Bob stops his program before the first restore ends, so his journal shows it as unfinished.
func TestAnApproverWhoMissedTheEndOfARestoreCanPlanTheNext(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.holdAll(func(*nodetest.Member) {})
		alice, bob := s.planAndApprove(0), s.planAndApprove(1)
		must(t, alice.FollowPlan(t.Context(), alice.plan, operator.PlanOptions{Folder: s.people[0].folder}))
		_, err := s.as(1).RefreshMembers(t.Context())
		must(t, err)

		s.CrashAll(s.nodes...)
		s.nodes[0].Start() // without Alice's report of the end
		virtualtime.Sleep(15 * time.Second)
		s.request.ReviewLost, s.request.Threshold = true, 1
		p, err := s.as(1).PlanRestore(t.Context(), s.requestOf(s.people[1]))
		if must(t, err); p.ID == bob.plan.ID {
			t.Fatal("the earlier restore is resumed")
		}
	})
}

func TestARestoreIsCancelledByItsFileWithoutAQuorum(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		file, err := s.planAndApprove(0).plan.Encode()
		must(t, err)
		bob := s.as(1)
		p, err := bob.ReadPlan(t.Context(), file)
		must(t, err)
		must(t, bob.CancelPlan(t.Context(), p, "a mistake"))
	})
}
