package operator_test

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestRestoreResumesAfterEveryInterruption(t *testing.T) {
	for name, lost := range map[string]int{"held": 0, "two lost": 2, "all lost": 3} {
		t.Run(name, func(t *testing.T) {
			withRestore(t, func(t *testing.T, s *restoring) {
				if s.giveBackup("new.backup", 0, 1); lost == 0 {
					s.holdAll(func(*nodetest.Member) {})
				} else {
					s.replace(lost)
				}
				switches := 0
				s.inTurn(func(ctx context.Context, f *founder) error {
					for seen := map[string]bool{}; ; {
						once, interrupt := context.WithCancel(ctx)
						err := s.restore(once, f, func(_ int, detail string) {
							if seen[detail] {
								return
							}
							if seen[detail] = true; f == s.people[0] && strings.Contains(detail, "switching") {
								switches++
							}
							interrupt()
						})
						interrupted := once.Err() != nil
						if interrupt(); !interrupted || ctx.Err() != nil {
							return err
						}
					}
				})
				if switches != 3 {
					t.Errorf("%d switches were interrupted", switches)
				}
				s.checkRestored()
			})
		})
	}
}

// A node that restarts has lost the staged state, which the evidence no longer yields once another node has switched.
func TestRestoreResumesLongAfterAnInterruptionBetweenTwoSwitches(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.holdAll(func(*nodetest.Member) {})
		switches := 0
		stopped, stop := context.WithCancel(t.Context())
		s.inTurn(func(_ context.Context, f *founder) error {
			return s.restoreUntil(func(_ int, detail string) bool {
				if f == s.people[0] && strings.Contains(detail, "switching") {
					if switches++; switches == 3 {
						stop()
					}
				}
				return false
			})(stopped, f)
		})
		stop()
		virtualtime.Sleep(time.Minute)
		for _, m := range s.nodes {
			m.Restart()
		}
		virtualtime.Sleep(time.Minute)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestAnExpiredRestoreIsFinishedByANewPlan(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		s.request.Expires = 5 * time.Minute
		s.inTurn(s.restoreUntil(func(done int, _ string) bool { return done > 0 }))
		virtualtime.Sleep(s.request.Expires)
		s.wantSteps("reshare provision provision backup")
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

func TestARestoreThatExpiresAtItsLastStepStillWritesItsBackup(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		s.request.Expires = 5 * time.Minute
		last := len(s.wantSteps("restore reshare provision provision backup").Steps) - 1
		s.inTurn(s.restoreUntil(func(done int, _ string) bool { return done >= last }))
		virtualtime.Sleep(s.request.Expires)
		s.wantSteps("backup")
		must(t, s.restoreOnce(t.Context(), s.people[0]))
		s.checkRestored()
		if p := s.wantSteps("backup"); p.State != api.PlanDone {
			t.Errorf("a repeated call returns a plan that is %s", p.State)
		}

		// The finished plan must not count as the backup of a later restore.
		s.request.Nodes, s.request.Lost = nil, nil
		s.holdAll(func(*nodetest.Member) {})
		s.wantSteps("restore backup")
		s.inTurn(s.restoreUntil(func(done int, _ string) bool { return done > 0 }))
		virtualtime.Sleep(s.request.Expires)
		if p := s.wantSteps("backup"); p.State == api.PlanDone {
			t.Error("the second restore ends without a backup")
		}
	})
}

func TestNoNodeSwitchesUntilAllHaveStaged(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.replace(2)
		alice := s.planAndApprove(0)
		s.planAndApprove(1)
		s.nodes[2].Restart() // and so is no longer prepared
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		wantTextOrHint(t, alice.FollowPlan(ctx, alice.plan, operator.PlanOptions{}), "nodectl node setup")
		virtualtime.Sleep(15 * time.Second)
		if got := s.nodes[0].View().Incarnation(); got != s.cluster.Incarnation {
			t.Fatalf("the survivor is in incarnation %d", got)
		}
		s.prepare(s.nodes[2], 2)
		_, err := s.Socket(s.nodes[2]).DeviceInfo(t.Context(), api.DeviceQuery{}) // as nodectl node setup does
		must(t, err)
		s.inTurn(s.restoreOnce)
		s.checkRestored()
	})
}

// approver is an operator with a plan.
type approver struct {
	*operator.Operator
	plan *operator.Plan
}

// planAndApprove approves a restore, and posts the approval. It does not carry out any step.
func (s *restoring) planAndApprove(person int) approver {
	a := approver{Operator: s.as(person)}
	var err error
	a.plan, err = a.PlanRestore(s.T.Context(), s.requestOf(s.people[person]))
	must(s.T, err)
	must(s.T, a.ApprovePlan(s.T.Context(), a.plan))
	s.postPlan(a)
	return a
}

func (s *restoring) postPlan(a approver) {
	ctx, stop := context.WithCancel(s.T.Context())
	defer stop()
	err := a.FollowPlan(ctx, a.plan, operator.PlanOptions{Progress: func(int, string) { stop() }})
	if !errors.Is(err, context.Canceled) {
		s.T.Fatal(err)
	}
}

func TestTwoOperatorsWhoStartARestoreAtOnceAgreeOnOnePlan(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.holdAll(func(*nodetest.Member) {})
		s.both(func(ctx context.Context, f *founder) error {
			err := s.restoreOnce(ctx, f)
			if blocked, ok := errors.AsType[*operator.Blocked](err); ok && blocked.Guard == operator.GuardOrder {
				return s.restoreOnce(ctx, f)
			}
			return err
		})
		s.checkRestored()
	})
}

// Nodes that have just restarted have no quorum, although their cluster needs no restore.
func TestAFinishedRestoreIsNotPlannedAgainDuringAnElection(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		s.holdAll(func(*nodetest.Member) {})
		s.inTurn(s.restoreOnce)
		s.CrashAll(s.nodes...)
		for i, m := range s.nodes {
			s.Network.Partition(m.Host, s.nodes[(i+1)%len(s.nodes)].Host) // delays the election
		}
		for _, m := range s.nodes {
			m.Start()
		}
		time.AfterFunc(10*time.Second, s.Network.HealAll)
		if p := s.wantSteps("restore backup"); p.State != api.PlanDone {
			t.Errorf("a repeated call returns a plan that is %s", p.State)
		}
	})
}

// The nodes lose the signatures of a restore when they switch, and only each signer can post theirs again.
func TestALateOperatorWaitsForTheSignaturesOfABegunRestore(t *testing.T) {
	withRestore(t, func(t *testing.T, s *restoring) {
		late := new(*s.people[1]) // Bob at another computer, whose journal has no approval
		late.folder = t.TempDir()
		must(t, s.fileOf(1).Write(filepath.Join(late.folder, "cluster.json")))
		s.holdAll(func(m *nodetest.Member) {
			if m == s.nodes[1] {
				m.NewDevice() // the plan then needs a second operator after the switch
			}
		})
		alice, bob := s.planAndApprove(0), s.planAndApprove(1)
		finished := make(chan error, 1)
		go func() { finished <- s.restoreOnce(t.Context(), s.people[0]) }()
		virtualtime.Sleep(time.Minute)

		err := s.restoreOnce(t.Context(), late)
		wantText(t, err, "cannot join plan "+alice.plan.ID[:16])

		joined := make(chan error, 1)
		go func() { joined <- s.restoreOnce(t.Context(), late) }()
		virtualtime.Sleep(5 * time.Second)
		s.postPlan(bob)
		must(t, <-joined)
		must(t, <-finished)
	})
}
