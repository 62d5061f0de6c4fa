package operator_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestHintsCompleteATheftThatNeedsAnOutage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, escrow := range []string{"first", "renewed"} {
		t.Run(escrow, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { followOutageHints(t, escrow) })
		})
	}
}

func followOutageHints(t *testing.T, escrow string) {
	ctx, f := t.Context(), startWithOneCurveCard(t)
	_, err := f.Members[2].CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSABrainpoolP256r1})
	must(t, err)
	r := withOneApprover(t, f.Cluster)
	r.request = operator.Replacement{Node: "node-0", Hosts: api.RekeyHosts{Writer: "node-1", Checker: "node-2"}}
	r.escrowFor("carol", "dave")
	if escrow != "first" {
		r.exportShares()
	}
	r.steal()
	stolenKCV := r.status().DKEK.KCV
	replace := func() error { return r.follow(ctx, 0, r.plan) }

	err = replace()
	wantText(t, err, "no other device could serve")
	if text := err.Error() + operator.Hint(err); !strings.Contains(text, "add --accept-outage") ||
		strings.Contains(text, "nothing was changed") {
		t.Fatalf("misleading advice: %s", text)
	}
	r.request.AcceptOutage = true
	must(t, replace())
	r.request.Retire = true
	must(t, replace())
	if d := r.status().DKEK; d.KCV == stolenKCV || d.Rekey.Step != api.RekeyDone || d.Escrow == nil {
		t.Errorf("the stolen DKEK is not replaced and retired: %+v", d)
	}
}

func TestTheThresholdIsLoweredSeparatelyAfterATheft(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.addPinned()
		r.reshareAmong(r.Members...)
		r.steal()
		for _, want := range []int{3, 2} {
			p, err := r.plan()
			must(t, err)
			must(t, r.run(p))
			virtualtime.Sleep(5 * time.Second)
			if d := r.status().DKEK; d.Threshold != want || len(d.Holders) != 3 {
				t.Fatalf("the sharing is %d of %d, want %d of 3", d.Threshold, len(d.Holders), want)
			}
			r.change = &operator.ClusterChange{Threshold: 2}
		}
		r.change, r.request.Retire = nil, true
		r.finish("retire backup")
	})
}
