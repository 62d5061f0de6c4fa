package fetchcmd

import (
	"errors"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestFetchContinuesAfterARecoveryUndoesAChangeOfOperators(t *testing.T) {
	for name, pinsLaterSet := range map[string]bool{"in the backups": false, "in the cluster file too": true} {
		t.Run(name, func(t *testing.T) {
			inSite(t, 3, func(t *testing.T, s *site) {
				survivor := s.Follower()
				virtualtime.Sleep(15 * time.Second)
				survivor.Crash()
				s.addOperator()
				if pinsLaterSet {
					s.must(s.OperatorConfig(0).Cluster.Write(s.clusterPath))
				}
				f := s.newFetcher()
				s.poll(f)

				s.recoverAt(survivor)
				if pinsLaterSet { // the cluster reuses the number of the undone set
					dave := api.OperatorKey{Name: "dave", Public: nodetest.NewOperator("dave").Public().Public}
					_, err := operator.New(s.OperatorConfig(0)).Govern(t.Context(), api.GovernRequest{Add: []api.OperatorKey{dave}})
					s.must(err)
				}
				s.poll(f)
				restarted := s.newFetcher()
				s.poll(restarted)
				if history := restarted.dir.history; len(history) != 2 || history[1].Incarnation != 2 {
					t.Errorf("want a backup of each incarnation, got %+v", history)
				}
				if retained := s.files("*cluster.json.former-*-1"); len(retained) != 1 {
					t.Errorf("retained cluster files: %v", retained)
				}
			})
		})
	}
}

// recoverAt destroys the running members, and recovers the cluster from survivor, which is stopped.
func (s *site) recoverAt(survivor *nodetest.Member) {
	options := node.RecoverOptions{Reason: "burnt"}
	for _, m := range s.Members {
		if m != survivor {
			m.Crash()
			options.Lost = append(options.Lost, m.Name)
		}
	}
	s.Network.Resume(survivor.Host)
	stopped, err := node.OpenStopped(s.t.Context(), survivor.Config)
	s.must(err)
	plan, err := stopped.PlanRecovery(s.t.Context(), options)
	s.must(err)
	signature, err := fsm.SignMessage(s.Operators[0].Key, fsm.DomainRecover, plan.Statement)
	s.must(err)
	approvals := []fsm.Approval{{Operator: s.Operators[0].Public().Fingerprint(), Signature: signature}}
	err = stopped.Recover(s.t.Context(), plan, approvals)
	s.must(errors.Join(err, stopped.Close()))
	survivor.Start()
	virtualtime.Sleep(30 * time.Second)
}
