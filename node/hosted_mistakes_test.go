package node_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// backUpHost takes a snapshot of the hosts of f, and returns a function that restores it on the hosts of a cluster.
func backUpHost(t *testing.T, f *clustertest.Fixture) (restoreOn func(*clustertest.Fixture)) {
	snapshot := f.Leader().Embedder.Raft.Snapshot()
	clustertest.Must(t, snapshot.Error())
	meta, reader, err := snapshot.Open()
	clustertest.Must(t, err)
	content, err := io.ReadAll(reader)
	clustertest.Must(t, err)
	return func(target *clustertest.Fixture) {
		clustertest.Must(t, leadingHost(target).Embedder.Raft.Restore(meta, bytes.NewReader(content), time.Minute))
		virtualtime.Sleep(15 * time.Second)
	}
}

// New nodes listen at the addresses of a lost cluster's members. None of them would be a better leader.
func TestTheLeadStaysIfAllMembersAreLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		lost, _ := f.Leader().View().Cluster()
		f.CrashAll()
		for _, m := range f.Members {
			clustertest.WipeMember(m)
			m.Start()
		}
		leader := leadingHost(f)
		term := leader.Embedder.CurrentTerm()
		for _, m := range f.Members {
			go m.HandOnLead(t.Context())
		}
		virtualtime.Sleep(20 * time.Second)
		if elections := leader.Embedder.CurrentTerm() - term; elections != 0 {
			t.Errorf("%d elections, want none", elections)
		}

		err := leader.Ready()
		if !errors.Is(err, node.ErrNoCluster) {
			t.Fatalf("Ready returned %v, want ErrNoCluster", err)
		}
		advice := err.Error() + clustertest.APIOf(leader.Node).ToAPIError(err).Hint
		namesRepair := strings.Contains(advice, lost.ID.String()) && strings.Contains(advice, "restore.md")
		if !namesRepair || strings.Contains(advice, "init") {
			t.Errorf("misleading advice: %s", advice)
		}
	})
}

func TestAHostedRestoreFollowsAnotherRollback(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		planner, other := f.Members[1], f.Members[0]
		restoreOlder := backUpHost(t, f)
		f.Create(planner, "kept", hsm.Ed25519)
		restoreNewer := backUpHost(t, f)
		f.Create(planner, "lost", hsm.Ed25519)
		restoreOlder(f)
		stale, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{})
		clustertest.Must(t, err)
		restoreNewer(f)
		if stale.Switch() == nil {
			t.Error("a plan for the previous content of the host's log was accepted")
		}
		f.NewIncarnation(t)
		f.CheckSign(other, "lost")
		f.Create(other, "after", hsm.Ed25519)
	})
}

// The nodes compare log positions to notice a restore, so it matters whether the other cluster was further ahead.
func TestTheWayBackFromAnotherClustersSnapshot(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, prepare := range map[string]func(*testing.T, *clustertest.Fixture){
		"shorter log": func(*testing.T, *clustertest.Fixture) {},
		"longer log": func(t *testing.T, former *clustertest.Fixture) {
			for range 200 {
				_, err := former.Leader().Embedder.Count()
				clustertest.Must(t, err)
			}
			former.Create(former.Leader(), "former", hsm.Ed25519)
		},
		"later incarnation": func(t *testing.T, former *clustertest.Fixture) {
			former.RestoreHost(func() { former.Create(former.Leader(), "former", hsm.Ed25519) })
			former.NewIncarnation(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				former := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
				prepare(t, former)
				restoreForeign := backUpHost(t, former)
				former.CrashAll()
				f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Dir: t.TempDir()})
				f.Create(f.Leader(), "kept", hsm.Ed25519)
				restoreOwn := backUpHost(t, f)
				f.Create(f.Leader(), "lost", hsm.Ed25519)
				virtualtime.Sleep(time.Second) // only a node that has applied this key can notice the rollback
				wantAdvice := func(err error) {
					t.Helper()
					text := fmt.Sprint(err)
					if !strings.Contains(text, "restore.md") || strings.Contains(text, "empty") {
						t.Errorf("misleading advice: %s", text)
					}
				}

				restoreForeign(f)
				for _, m := range f.Members {
					wantAdvice(m.Ready())
					m.Node.Close(t.Context()) // its host keeps running
					config := m.Config
					config.Device.Device = soft.NewMemory(soft.Options{}) // Close has closed the member's device
					config.Replica = node.NewReplica()                    // as in a new process
					var section bytes.Buffer
					_, err := m.Embedder.Replica.Snapshot().WriteTo(&section)
					clustertest.Must(t, err)
					clustertest.Must(t, config.Replica.Restore(&section))
					if _, err = node.Open(t.Context(), config); !errors.As(err, new(*node.ForeignLogError)) {
						t.Fatalf("Open returned %v, want a ForeignLogError", err)
					}
					wantAdvice(err)
				}

				// A host that cannot run without a node gets a blank one for the restore.
				f.CrashAll()
				for _, m := range f.Members {
					m.Config.Dir += "-blank"
					m.Start()
				}
				virtualtime.Sleep(5 * time.Second)
				restoreOwn(f)
				f.CrashAll()
				for _, m := range f.Members {
					m.Config.Dir = strings.TrimSuffix(m.Config.Dir, "-blank")
					m.Start()
				}
				virtualtime.Sleep(15 * time.Second)
				f.NewIncarnation(t)
				f.Create(f.Leader(), "after", hsm.Ed25519)
				for _, m := range f.Members {
					f.CheckSign(m, "kept")
				}
			})
		})
	}
}

// These errors can occur on all nodes at once, where deleting the data folders would destroy every share.
func TestAdviceToRejoinPreservesTheShare(t *testing.T) {
	for _, err := range []error{&node.RolledBackError{}, &node.RunningTwiceError{}} {
		if text := err.Error(); !strings.Contains(text, "enough DKEK shares") || !strings.Contains(text, "keep the old") {
			t.Errorf("%T: %s", err, text)
		}
	}
}
