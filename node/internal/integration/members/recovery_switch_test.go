package members_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestASurvivorAndBlankNodesSwitchToARestoredState(t *testing.T) {
	t.Parallel()
	var log clustertest.UsageLog
	runSwitchTest(t, nodetest.Options{Logger: log.Logger(slog.LevelWarn)}, func(f *switchFixture) {
		clustertest.MakeKey(f.t, f.a, "ruled")
		f.addRule("ruled")
		f.removeOperator(f.Operators[2])
		f.Operators = f.Operators[:2]
		older := f.a.View()
		clustertest.MakeKey(f.t, f.a, "newer") // the restored state does not have this key
		f.loseMajority()
		objects := (&clustertest.Fixture{Cluster: f.Cluster, T: f.t}).Objects
		before := len(objects(f.a))

		r := f.planRestore(older, f.a, f.newBlank(), f.newBlank())
		r.stageAll()
		clustertest.CheckSignAt(f.t, f.a, "k-0") // the survivor is still serving
		r.carryOut()
		clustertest.CheckSignAt(f.t, f.a, "k-0")

		virtualtime.Sleep(restoreTTL)
		reopened := f.a.Node
		r.carryOut()
		if f.a.Node != reopened {
			f.t.Error("a repeated switch has reopened the node")
		}
		for _, signer := range r.signers { // the log has them in the order of their random fingerprints
			approver := fmt.Sprintf(`"%s:%v"`, signer.Name, signer.Public().Fingerprint())
			count := 0
			for line := range bytes.Lines(log.Bytes()) {
				if bytes.Contains(line, []byte(`"approved_by":[`)) && bytes.Contains(line, []byte(approver)) {
					count++
				}
			}
			if count != len(r.nodes) {
				f.t.Errorf("%d nodes have logged the approver %s", count, approver)
			}
		}
		if after := len(objects(f.a)); after != before {
			f.t.Errorf("the device had %d objects, and has %d", before, after)
		}
		for _, m := range r.nodes {
			rules := clustertest.KeysOf(m.Node).Rules()
			pinnedRules := rules.KeysRequiringApproval(fsm.New().State())
			if set := clustertest.Pinned(m.Node); set.Number != 2 || len(rules.SyncErrs()) > 0 || !slices.Equal(pinnedRules, []string{"ruled"}) {
				f.t.Errorf("%s has pinned set %d and the rules of %q: %v", m.Name, set.Number, pinnedRules, rules.SyncErrs())
			}
		}
	})
}

// The log is on disk, and the crash leaves it between two renames. The node's secrets can be read only once.
func TestAnEmbeddingProgramReopensARestoredNode(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{Dir: t.TempDir()}, func(f *switchFixture) {
		f.loseMajority()
		f.a.Close()
		config := f.a.Config
		device, err := soft.Open(soft.Options{Path: f.a.DeviceFile(), Seal: f.a.Seal})
		clustertest.Must(f.t, err)
		config.Device = hsm.Token{Device: device}
		var sealReads atomic.Int32
		config.Seal = func(ctx context.Context) (*hsm.Secret, error) {
			if sealReads.Add(1) > 1 {
				return nil, hsm.ErrNoSecret
			}
			return f.a.Config.Seal(ctx)
		}
		f.a.Node, err = node.Open(f.t.Context(), config)
		clustertest.Must(f.t, err)
		clustertest.Must(f.t, clustertest.DeviceOf(f.a.Node).EnterPIN(f.t.Context(), clustertest.SecretOf(nodetest.PIN)))
		if _, err := f.a.Reopen(f.t.Context()); err == nil {
			f.t.Fatal("a running node was reopened")
		}

		r := f.planRestore(f.a.View(), f.a)
		r.stageAll()
		clustertest.Must(f.t, r.switchAt(f.a))
		if !errors.Is(f.a.Err(), node.ErrReopen) {
			f.t.Fatalf("got %v", f.a.Err())
		}
		log := filepath.Join(config.Dir, "raft")
		clustertest.Must(f.t, os.Rename(log, log+".next"))
		f.a.Node, err = f.a.Reopen(f.t.Context())
		clustertest.Must(f.t, err)
		r.carryOut()
		clustertest.CheckSignAt(f.t, f.a, "k-0")
		if old, _ := os.ReadDir(fmt.Sprintf("%s-before-%d", log, r.statement.Incarnation)); len(old) == 0 {
			f.t.Error("the old log was not preserved")
		}
	})
}

func TestASwitchSurvivesACrashAtEveryWrite(t *testing.T) {
	t.Parallel()
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	for _, kind := range []string{"survivor", "held", "blank"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			outcomes := map[bool]int{} // by whether the node had the new log after the crash
			for writes, crashed := 0, true; crashed; writes++ {
				runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
					var hasNewLog bool
					crashed, hasNewLog = crashDuringSwitch(f, kind, writes)
					if crashed {
						outcomes[hasNewLog]++
					}
				})
			}
			if outcomes[false] < 2 || outcomes[true] < 3 {
				t.Errorf("%d crashes left the old log, and %d the new one", outcomes[false], outcomes[true])
			}
		})
	}
}

// crashDuringSwitch lets one node of a restore complete the given number of writes, crashes it, and repeats the restore.
// It reports whether the switch required more writes than that.
func crashDuringSwitch(f *switchFixture, kind string, writes int) (crashed, hasNewLog bool) {
	f.loseMajority()
	base, m, nodes := f.a.View(), f.a, []*nodetest.Member{f.a}
	switch kind {
	case "held":
		f.hold(m)
	case "blank":
		m = f.newBlank()
		nodes = append(nodes, m)
	}
	r := f.planRestore(base, nodes...)

	records := 0 // staging, switching and finishing each write the file "restores"
	clustertest.OnChange(m.Config.Memory, func(name string) error {
		if records < 3 && (crashed || writes == 0) {
			crashed = true
			return errors.New("crashed")
		}
		writes--
		if name == "restores" {
			records++
		}
		return nil
	})
	if r.stage(m) == nil {
		_ = r.switchAt(m) // fails if the crash precedes the new log
	}
	m.Crash()
	clustertest.OnChange(m.Config.Memory, nil)
	m.Start()

	view := m.View()
	hasNewLog = view.Incarnation() == r.statement.Incarnation
	if hasNewLog {
		if _, hasKey := view.Key("k-0"); !hasKey || m.Cluster() != r.statement.Cluster {
			f.t.Fatal("the new log is incomplete")
		}
	} else if kind == "blank" {
		f.prepare(m, f.Operators...)
	} else if again := f.planRestore(base, m); again.statement.Nodes[0].LogIndex != r.statement.Nodes[0].LogIndex {
		f.t.Fatal("the node has neither log")
	}
	r.carryOut()
	clustertest.CheckSignAt(f.t, f.a, "k-0")
	return crashed, hasNewLog
}

// The lost nodes do not know the blank ones, without which the survivor is no majority of the restore's nodes.
func TestARestoreFencesLostNodesWithUnknownKeys(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		first, second := f.newBlank(), f.newBlank()
		f.isolate(f.b, f.c)
		f.planRestore(f.a.View(), f.a, first, second).carryOut()
		isFenced := func(m *nodetest.Member) bool { return clustertest.LocalOf(m.Node).FencedErr() != nil }

		f.Network.Heal(first.Host, f.b.Host)
		f.Network.Heal(first.Host, f.c.Host)
		virtualtime.Sleep(time.Minute)
		if isFenced(f.b) || isFenced(f.c) {
			f.t.Fatal("one of three nodes has fenced a member")
		}
		// The restore lists a key that the node has since replaced twice.
		for range 2 {
			_, err := clustertest.MembersOf(second.Node).RotateNodeKey(f.t.Context())
			clustertest.Must(f.t, err)
			virtualtime.Sleep(time.Minute)
		}
		f.Network.Heal(second.Host, f.b.Host)
		f.Eventually("the lost node that a majority reaches is fenced", func() bool { return isFenced(f.b) })
		f.Network.HealAll()
		f.Eventually("the other lost node is fenced", func() bool { return isFenced(f.c) })
		f.b.Restart()
		if !isFenced(f.b) || isFenced(f.a) {
			f.t.Error("only the lost nodes must be fenced, even after a restart")
		}
	})
}

// The survivor finds its leader again and does not switch, but the blank nodes have already formed a majority.
func TestAnAbandonedRestoreFencesNobody(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		first, second := f.newBlank(), f.newBlank()
		f.isolate(f.b, f.c)
		r := f.planRestore(f.a.View(), f.a, first, second)
		r.stageAll()
		f.isolate(f.a)
		clustertest.Must(f.t, r.switchAt(first))
		clustertest.Must(f.t, r.switchAt(second))
		f.Network.Heal(f.a.Host, f.b.Host)
		f.Network.Heal(f.a.Host, f.c.Host)
		virtualtime.Sleep(time.Minute)
		f.Network.HealAll()
		virtualtime.Sleep(time.Minute)
		if !clustertest.LocalOf(first.Node).HasQuorum() {
			f.t.Fatal("the blank nodes send no notices")
		}
		for _, m := range []*nodetest.Member{f.a, f.b, f.c} {
			clustertest.CheckSignAt(f.t, m, "k-0")
		}
	})
}

func TestANodeThatDidNotSwitchSavesWhatTheNewLeaderOverwrites(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		older := f.a.View()
		clustertest.MakeKey(f.t, f.c, "newer")
		f.hold(f.a)
		f.hold(f.b)
		virtualtime.Sleep(15 * time.Second)
		r := f.planRestore(older, f.a, f.b, f.c)
		r.stageAll()
		clustertest.Must(f.t, r.switchAt(f.a))
		clustertest.Must(f.t, r.switchAt(f.b))
		f.Eventually("the leader overwrites the log", func() bool { return f.c.View().Incarnation() == r.statement.Incarnation })

		saved := clustertest.ReadBackup(f.t, clustertest.ReadFile(f.c.Config.Memory, "diverged.backup"))
		if _, ok := saved.Machine.State().Key("newer"); !ok {
			f.t.Error("the backup is missing the key")
		}
		if progress, err := r.send(f.c, api.RestoreSwitch, r.signed()); err != nil || !progress.Switched {
			f.t.Errorf("got %+v, %v", progress, err)
		}
	})
}
