package dkek_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
)

// Each dealer checks for itself that a plan keeps the former DKEK, unless the plan was approved as its retire.
func TestPlansOfARekey(t *testing.T) {
	first := deal(t, firstPlan(3, 2), nil)
	former := dkek.KCVOf(first.combine(t, ids(nodes(1, 2))))
	fresh := func() *dkek.Plan {
		plan := firstPlan(3, 2)
		plan.Epoch, plan.Former = 2, first.AsFormer(former)
		return plan
	}
	check(t, fresh().Replaces(first.Sharing, former))
	refuses := func(what string, err error) {
		t.Helper()
		if !errors.Is(err, dkek.ErrInvalidPlan) {
			t.Errorf("%s: %v", what, err)
		}
	}
	for name, change := range map[string]func(*dkek.Plan){
		"no former DKEK":         func(p *dkek.Plan) { p.Former = nil },
		"another former sharing": func(p *dkek.Plan) { p.Former.Hash[0]++ },
		"another check value":    func(p *dkek.Plan) { p.Former.KCV[0]++ },
		"retired at once":        func(p *dkek.Plan) { p.Former.Retired = true },
		"a dealer too few":       func(p *dkek.Plan) { p.Dealers = nodes(1, 2) },
		"other holders":          func(p *dkek.Plan) { p.Holders, p.Dealers = nodes(1, 2, 4), nodes(1, 2, 4) },
		"another threshold":      func(p *dkek.Plan) { p.Threshold = 3 },
		"imported":               func(p *dkek.Plan) { p.Origin = dkek.Imported },
		"another cluster":        func(p *dkek.Plan) { p.Cluster[0]++ },
	} {
		plan := fresh()
		change(plan)
		refuses(name, plan.Replaces(first.Sharing, former))
	}

	second := deal(t, fresh(), nil)
	kcv := dkek.KCVOf(second.combine(t, ids(nodes(1, 2))))
	next := func(former *dkek.Former) *dkek.Plan {
		plan, _ := second.resharePlan(t, nodes(1, 2), nodes(1, 2, 3), 2)
		plan.Former = former
		return plan
	}
	kept, retired := second.Plan.Former, second.Plan.Former.AsRetired()
	check(t, next(kept).Follows(second.Sharing, kcv))
	check(t, next(retired).Retires(second.Sharing, kcv))
	refuses("a reshare without the former DKEK", next(nil).Follows(second.Sharing, kcv))
	refuses("a reshare that retires", next(retired).Follows(second.Sharing, kcv))
	refuses("a retire that keeps", next(kept).Retires(second.Sharing, kcv))
	again := fresh()
	again.Epoch, again.Former = 3, second.AsFormer(kcv)
	refuses("a second rekey before the retire", again.Replaces(second.Sharing, kcv))
}
