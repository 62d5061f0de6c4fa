package node_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// onlyHostLog hides what a host's log can do in addition to the methods of node.HostLog.
type onlyHostLog struct{ node.HostLog }

// Custodians that are idle for an hour add nothing to the host's log. If the log does not tell its
// term, each custodian asks for a barrier once a minute.
func TestIdleCustodiansAndTheHostsLog(t *testing.T) {
	testtier.Slowest(t)
	clustertest.SkipUnderRace(t)
	t.Parallel()
	for name, test := range clustertest.SampleCases(t, map[string]struct {
		meddle func(node.HostLog) node.HostLog
		most   uint64
	}{
		"with a term":    {nil, 0},
		"without a term": {func(log node.HostLog) node.HostLog { return onlyHostLog{log} }, 3 * 60},
	}) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
				for _, m := range f.Members {
					m.Embedder.Meddle = test.meddle
					m.Restart()
					f.AwaitDevice(m)
				}
				f.Create(f.Leader(), "k", hsm.Ed25519)
				virtualtime.Sleep(time.Minute)
				before := f.Leader().Embedder.LastIndex()
				virtualtime.Sleep(time.Hour)
				if added := f.Leader().Embedder.LastIndex() - before; added > test.most {
					t.Errorf("%d entries in an hour, want %d at most", added, test.most)
				}
				for _, m := range f.Members {
					if age := m.StateAge(); age > 2*time.Minute {
						t.Errorf("%s: its state was confirmed %v ago", m.Name, age)
					}
				}
			})
		})
	}
}

// A custodian whose others do not answer needs barriers to know that its state is current. It asks
// for few.
func TestACustodianThatIsLeftAloneOnTheHostsLog(t *testing.T) {
	testtier.Slowest(t)
	clustertest.SkipUnderRace(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		leader := f.Leader()
		for _, m := range f.Members {
			if m != leader {
				m.Node.Close(t.Context()) // its host goes on
			}
		}
		virtualtime.Sleep(time.Minute)
		before := leader.Embedder.LastIndex()
		virtualtime.Sleep(time.Hour)
		if added := leader.Embedder.LastIndex() - before; added > 60 {
			t.Errorf("%d entries in an hour, want 60 at most", added)
		}
		if age := leader.StateAge(); age > 2*time.Minute {
			t.Errorf("its state was confirmed %v ago", age)
		}
	})
}
