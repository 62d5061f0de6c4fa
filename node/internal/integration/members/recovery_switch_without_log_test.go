package members_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func (f *switchFixture) restartWithDamagedLog(m *nodetest.Member) {
	m.Close()
	clustertest.Must(f.t, os.WriteFile(filepath.Join(m.Config.Dir, "raft", "log.db"), []byte("damaged"), 0o600))
	m.Start()
}

func TestANodeWithADamagedLogSurvivesAnInterruptedSwitch(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Dir: t.TempDir()}, func(f *switchFixture) {
		f.loseMajority()
		base := f.a.View()
		f.restartWithDamagedLog(f.a)
		r := f.planRestore(base, f.a)
		r.stageAll()
		clustertest.OnFailpoint(f.a.Node, func(_ context.Context, point string) error {
			if point == "restore recorded" {
				return errors.New("crashed")
			}
			return nil
		})
		if r.switchAt(f.a) == nil {
			f.t.Fatal("the switch was not interrupted")
		}
		if err := f.a.Ready(); !errors.Is(err, node.ErrHeld) {
			f.t.Fatalf("the node reports %v", err)
		}
		r.carryOut()
		clustertest.CheckSignAt(f.t, f.a, "k-0")
	})
}

// A node without a log cannot show that its log has grown, so only its other files prevent the replay.
func TestARestoreCannotBeReplayedAfterTheLossOfTheNewLog(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Dir: t.TempDir()}, func(f *switchFixture) {
		f.loseMajority()
		base := f.a.View()
		f.restartWithDamagedLog(f.a)
		r := f.planRestore(base, f.a)
		r.carryOut()
		clustertest.MakeKey(f.t, f.a, "acknowledged")

		f.restartWithDamagedLog(f.a)
		r.stageAll()
		clustertest.Must(f.t, r.switchAt(f.a)) // it reports the earlier switch
		if err := f.a.Ready(); !errors.Is(err, node.ErrHeld) {
			f.t.Fatalf("the restore was replayed: the node reports %v", err)
		}
		clustertest.Must(f.t, os.Remove(filepath.Join(f.a.Config.Dir, "restores")))
		r.wantRefused(f.a, r.stage(f.a), api.CodeConflict)
	})
}

func TestARemovedOperatorCannotRestoreANodeWithoutALog(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Dir: t.TempDir()}, func(f *switchFixture) {
		older, removed := f.a.View(), f.Operators[2]
		f.removeOperator(removed)
		newer := f.a.View()
		f.loseMajority()
		f.restartWithDamagedLog(f.a)

		for _, r := range []*testRestore{f.planRestore(older, f.a), f.planRestore(newer, f.a)} {
			r.signers = []*nodetest.Operator{f.Operators[0], removed}
			r.wantRefused(f.a, r.stage(f.a), api.CodeNotAllowed)
			r.signers, r.author = f.Operators[:2], removed
			r.wantRefused(f.a, r.stage(f.a), api.CodeForbidden)
		}
		f.planRestore(newer, f.a).carryOut()
	})
}
