package clustercmd

import (
	"bytes"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The survivor and the operator's cluster file have missed a change of the operators, which only the fetcher has stored.
func TestFetchContinuesAfterARestoreAtANodeThatMissedAChangeOfOperators(t *testing.T) {
	for name, pinsLaterSet := range map[string]bool{"in the backups": false, "in the cluster file too": true} {
		t.Run(name, func(t *testing.T) {
			inSite(t, 3, func(t *testing.T, s *site) {
				alice, survivor := s.OperatorConfig(0), s.missChangeOfOperators()
				if pinsLaterSet {
					s.must(s.OperatorConfig(0).Cluster.Write(s.clusterPath))
				}
				f := s.newFetcher()
				s.poll(f)

				s.restore(alice, operator.Restore{Lost: s.loseAllExcept(survivor), From: []string{s.dir}})
				s.poll(f)
				restarted := s.newFetcher()
				s.poll(restarted)
				if history := restarted.dir.history; len(history) != 2 || history[1].Incarnation <= history[0].Incarnation {
					t.Errorf("want a backup of each incarnation, got %+v", history)
				}
				s.wantNewestBackup(restarted, alice.Cluster.Cluster.Incarnation)
			})
		})
	}
}

// A restore without the fetcher's backups undoes the change. The fetcher continues, and retains the file with which a
// second restore brings the change back.
func TestFetchContinuesAfterARestoreThatUndoesAChangeOfOperators(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		alice, survivor := s.OperatorConfig(0), s.missChangeOfOperators()
		f := s.newFetcher()
		s.poll(f)
		before := f.trustedClusterFile()
		s.restore(alice, operator.Restore{Lost: s.loseAllExcept(survivor)})
		restored := s.backup()
		if _, err := f.dir.verifyAndStore(t.Context(), bytes.NewReader(restored), before); err == nil {
			t.Error("only the backup itself shows the restore, but it was accepted")
		}

		s.must(alice.Cluster.Write(s.clusterPath))
		s.poll(f)
		if got := f.dir.newest.statement.Incarnation; got != alice.Cluster.Cluster.Incarnation {
			t.Errorf("the newest backup has incarnation %d", got)
		}
		// A member could have forged the shorter chain, and a restore with this file must not accept it.
		stored, err := client.ReadClusterFile(s.files("*cluster.json")[0])
		if s.must(err); stored.Operators.Number <= alice.Cluster.Operators.Number {
			t.Errorf("the directory's cluster file has gone back to operator set %d", stored.Operators.Number)
		}

		alice = s.OperatorConfig(0)
		survivor.Close()
		s.must(node.Hold(survivor.Config))
		survivor.Start()
		s.restore(alice, operator.Restore{Base: survivor.Name, Trust: s.files("*.backup"), ReviewLost: true})
		s.poll(f)
		s.wantNewestBackup(f, alice.Cluster.Cluster.Incarnation)
	})
}

// After a restore, a member can send any branch of the operators' history. Only the cluster file can confirm one.
func TestFetchAcceptsOnlyTheOperatorsOfItsClusterFileAfterARestore(t *testing.T) {
	inSite(t, 3, func(t *testing.T, s *site) {
		alice, survivor := s.OperatorConfig(0), s.missChangeOfOperators()
		f := s.newFetcher()
		s.poll(f)
		s.restore(alice, operator.Restore{Lost: s.loseAllExcept(survivor)})
		trusted := *alice.Cluster
		unpinned := trusted
		unpinned.Operators = nil
		if _, err := f.dir.verifyAndStore(t.Context(), bytes.NewReader(s.backup()), unpinned); err == nil {
			t.Error("a truncated history was accepted, although the cluster file lists no operators")
		}

		eve := nodetest.NewOperator("eve").Public()
		request := api.GovernRequest{Add: []api.OperatorKey{{Name: eve.Name, Public: eve.Public}}}
		_, err := operator.New(s.OperatorConfig(0)).Govern(t.Context(), request)
		s.must(err)
		virtualtime.Sleep(5 * time.Second)
		forked := s.backup()
		if _, err := f.dir.verifyAndStore(t.Context(), bytes.NewReader(forked), trusted); err == nil {
			t.Error("a forked history was accepted")
		}
		_, err = f.dir.verifyAndStore(t.Context(), bytes.NewReader(forked), *s.OperatorConfig(0).Cluster)
		s.must(err)
	})
}

// missChangeOfOperators stops a follower, adds a second operator, and returns the follower.
func (s *site) missChangeOfOperators() *nodetest.Member {
	follower := s.Follower()
	virtualtime.Sleep(15 * time.Second)
	follower.Crash()
	s.addOperator()
	return follower
}

// wantNewestBackup checks that the newest backup of f is from the given incarnation, and has both operators.
func (s *site) wantNewestBackup(f *fetcher, incarnation uint64) {
	s.t.Helper()
	if b := f.dir.newest; b.statement.Incarnation != incarnation || len(b.operators.Operators) != 2 {
		s.t.Errorf("the newest backup has incarnation %d and %d operators, want %d and 2",
			b.statement.Incarnation, len(b.operators.Operators), incarnation)
	}
}

// loseAllExcept destroys the running members and returns their names. It then starts survivor, which must be stopped.
func (s *site) loseAllExcept(survivor *nodetest.Member) (lost []string) {
	for _, m := range s.Members {
		if m != survivor {
			m.Crash()
			lost = append(lost, m.Name)
		}
	}
	s.Members = []*nodetest.Member{survivor}
	s.Network.Resume(survivor.Host)
	survivor.Start()
	return lost
}

// restore carries out q with a single approval, and updates config.Cluster.
func (s *site) restore(config operator.Config, q operator.Restore) {
	s.t.Helper()
	virtualtime.Sleep(15 * time.Second) // until the survivor has started
	ctx, op := s.t.Context(), operator.New(config)
	defer op.Close()
	plan, err := op.PlanRestore(ctx, q)
	s.must(err)
	s.must(op.ApprovePlan(ctx, plan))
	s.must(op.FollowPlan(ctx, plan, operator.PlanOptions{Folder: s.t.TempDir()}))
	virtualtime.Sleep(30 * time.Second)
}
