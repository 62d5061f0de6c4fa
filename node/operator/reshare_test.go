package operator_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// reshare carries out q, and requires a new sharing with this threshold and these holders.
func (r *replacing) reshare(q clusterChange, threshold int, holders ...string) {
	r.t.Helper()
	before := r.status().DKEK
	r.change = &q
	must(r.t, r.run(r.wantPlan("reshare backup")))
	virtualtime.Sleep(5 * time.Second)
	st := r.status()
	hasHolders := slices.Equal(slices.Sorted(slices.Values(st.Restore.Holders)), slices.Sorted(slices.Values(holders)))
	if d := st.DKEK; d.Epoch <= before.Epoch || d.KCV != before.KCV || d.Threshold != threshold || !hasHolders {
		r.t.Fatalf("epoch %d after %d: %d of %v", d.Epoch, before.Epoch, d.Threshold, st.Restore.Holders)
	}
}

func TestAPlainReshareKeepsHoldersAndThreshold(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		a, b, c := r.old.Name, r.Members[1].Name, r.Members[2].Name
		plain := clusterChange{Reshare: true}
		r.reshare(plain, 2, a, b, c)
		r.damageShare(r.old)
		r.reshare(plain, 2, a, b, c) // the completed plan does not count
		r.reshare(clusterChange{Reshare: true, Threshold: 3}, 3, a, b, c)
		r.reshare(plain, 3, a, b, c)
		r.wantRefusal(&clusterChange{Holders: []string{a, b}}, "choose a --threshold")
		r.reshare(clusterChange{Holders: []string{a, b}, Threshold: 2}, 2, a, b)
		r.reshare(plain, 2, a, b)
		r.reshare(clusterChange{Holders: []string{a, b, r.Members[2].ID().String()}}, 2, a, b, c)
		clustertest.CheckSignAt(t, r.Members[1], "k")
	})
}

func TestAReshareOmitsASilentHolderOnlyOnRequest(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		a, b, c := r.old.Name, r.Members[1].Name, r.Members[2].Name
		r.wantRefusal(&clusterChange{Holders: []string{a, b, "x"}}, "each --holder must be")
		r.wantRefusal(&clusterChange{Holders: []string{a, b, b}}, "each --holder must be")
		r.wantRefusal(&clusterChange{Holders: []string{a, b, c}, Remove: []string{c}}, "each --holder must be")
		r.lose(r.old)
		r.wantRefusal(&clusterChange{Reshare: true}, "--holder")
		r.wantRefusal(&clusterChange{Holders: []string{a, b}}, a+" does not respond")
		r.reshare(clusterChange{Reshare: true, Holders: []string{b, c}}, 2, b, c)
	})
}

// A reshare invalidates a stolen share of the new DKEK, even if the shares of the former one are unavailable.
func TestAReshareNeedsNoSharesOfTheFormerDKEK(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		former, _ := r.old.View().ProvenSharing()
		r.change = r.rekeyFor("carol", "dave")
		r.cancelAfter(r.wantPlan(rekeySteps), 1)
		for _, m := range r.Members[:2] {
			name := clustertest.ShareFileName(former.Plan.Epoch, former.Plan.Attempt)
			must(t, clustertest.LocalOf(m.Node).Files().Write(name, []byte("damaged")))
			clustertest.SharesOf(m.Node).RequestCheck()
		}
		virtualtime.Sleep(5 * time.Second)
		if r.status().Restore.Possible {
			t.Fatal("a device can still be provisioned")
		}
		r.reshare(clusterChange{Reshare: true}, 2, r.old.Name, r.Members[1].Name, r.Members[2].Name)
	})
}

func TestASingleNodeReshares(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := withOneApprover(t, nodetest.Start(t, 1))
		clustertest.MakeKey(t, r.old, "k")
		must(t, r.runAlone(clusterChange{Reshare: true}))
		clustertest.AwaitOnlyShares(r.Cluster, clustertest.AwaitProven(t, r.Cluster, 2))
		clustertest.CheckSignAt(t, r.old, "k")
	})
}

func TestAReshareCanDeclareADeviceNotLost(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		q := clusterChange{Reshare: true, NotLost: []string{r.recordAsLost(r.old).Serial}}
		r.reshare(q, 2, r.old.Name, r.Members[1].Name, r.Members[2].Name)
	})
}
