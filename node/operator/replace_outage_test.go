package operator_test

import (
	"context"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// runHintedRekey runs the first rekey command that the message or the hint of err contains.
func (r *replacing) runHintedRekey(err error) error {
	r.t.Helper()
	wantText(r.t, err, "no other device could serve")
	text := err.Error() + "\n" + operator.Hint(err)
	command := regexp.MustCompile(`nodectl dkek rekey --accept-outage(?: --before (\S+) --writer (\S+) --checker (\S+))?`)
	args := command.FindStringSubmatch(text)
	if args == nil || strings.Contains(text, "nothing was changed") || !strings.Contains(text, "this command again") {
		r.t.Fatalf("misleading advice: %s", text)
	}
	_, err = r.as(0).Run(r.t.Context(), operator.Rekey{
		AcceptOutage: true, Before: args[1], Hosts: api.RekeyHosts{Writer: args[2], Checker: args[3]},
	})
	return err
}

func TestHintsCompleteATheftThatNeedsAnOutage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, escrow := range []string{"first", "renewed by the plan", "renewed manually"} {
		t.Run(escrow, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { followOutageHints(t, escrow) })
		})
	}
}

func followOutageHints(t *testing.T, escrow string) {
	ctx, f := t.Context(), startWithOneCurveCard(t)
	_, err := f.Members[2].CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.ECDSABrainpoolP256r1})
	must(t, err)
	config := f.OperatorConfig(0)
	config.Path = filepath.Join(t.TempDir(), "cluster.json")
	config.Confirm = func(context.Context, operator.Question) error { return nil }
	must(t, config.Cluster.Write(config.Path))
	r := &replacing{Cluster: f.Cluster, t: t, old: f.Members[0], configs: [2]operator.Config{config}}
	r.request = operator.Replacement{Node: "node-0", Hosts: api.RekeyHosts{Writer: "node-1", Checker: "node-2"}}
	r.escrowFor("carol", "dave")
	if escrow != "first" {
		r.exportShares()
	}
	r.steal()
	stolenKCV := r.status().DKEK.KCV
	replace := func() error { return r.follow(ctx, 0, r.plan) }

	err = r.runHintedRekey(replace())
	switch escrow {
	case "renewed by the plan":
		r.wantStopped(err, operator.GuardEscrow)
		err = r.runHintedRekey(replace())
	case "renewed manually":
		r.wantStopped(err, operator.GuardEscrow)
		r.exportShares()
		clustertest.Backup(t, r.Cluster)
		_, err = r.as(0).Run(ctx, operator.Rekey{AcceptOutage: true})
	}
	must(t, err)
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
