package operator_test

import (
	"context"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/model"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The same events happen in [model.Plan] and in a cluster. After each, the approver is offered every ceremony so far.
// The model and the gate must admit the same ones, and ask about the same repetition. All members have one log here.
func TestTheGateAgreesWithTheModel(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	const first, second, foreign = "the first reshare", "a second reshare", "another plan's reshare"
	const deal, altered = "the first deal", "an altered deal"
	for name, events := range map[string][][2]string{
		"honest":    {{"open sign finish backup", first}, {"open sign finish", deal}},
		"altered":   {{"open finish", first}, {"open", altered}},
		"replayed":  {{"open fail", foreign}, {"open finish", first}, {"open", second}},
		"skipped":   {{"open", deal}},
		"reordered": {{"open fail", deal}, {"open finish", first}, {"open", deal}},
		"repeated":  {{"open", first}, {"invent", second}, {"fail", first}, {"open", second}},
		"cancelled": {{"open fail cancel", first}, {"open", second}},
	} {
		t.Run(name, func(t *testing.T) {
			inPlanLab(t, func(_ *testing.T, l *planLab) {
				threshold := 2 // which every deal of the cluster has
				if name == "altered" {
					threshold = 3
				}
				m := newModelLab(l, threshold, model.Plan{AuthorLies: name != "honest", Cancels: true})
				for _, event := range events {
					for verb := range strings.FieldsSeq(event[0]) {
						m.apply(verb, event[1])
						m.compare(verb + " " + event[1])
					}
				}
			})
		})
	}
}

// modelLab is a cluster that has the plan of the model, together with the model's state.
type modelLab struct {
	*planLab
	model       model.Plan
	state       model.PlanState
	plan, other *operator.Plan
	offered     map[string]api.Ceremony // by their names in the model
}

func newModelLab(l *planLab, dealThreshold int, of model.Plan) *modelLab {
	now, err := l.configs[theAuthor].Client.DKEKStatus(l.ctx)
	must(l.t, err)
	m := &modelLab{planLab: l, model: of, state: of.Start(), offered: map[string]api.Ceremony{}}
	deal := rawStep("deal", `"former":%q,%s`, now.KCV, l.holders(dealThreshold))
	_, m.plan = l.approve(theApprover, l.propose(nil, l.reshare(2), rawStep("backup", ""), deal))
	_, m.other = l.approve(theApprover, l.propose(nil, l.reshare(2)))
	return m
}

// try takes actions in the model, and reports whether it allows all of them.
func (m *modelLab) try(who, ceremony string, verbs ...string) bool {
	for _, verb := range verbs {
		steps := m.model.Next(m.state)
		i := slices.IndexFunc(steps, func(s model.Step[model.PlanState, model.PlanAction]) bool {
			return s.Action.String() == strings.TrimSpace(who+" "+verb+" "+ceremony)
		})
		if i < 0 {
			return false
		}
		m.state = steps[i].After
	}
	return true
}

// apply makes an event happen in the cluster and in the model.
func (m *modelLab) apply(verb, name string) {
	const opens, succeeds = "logs the opening of", "logs the success of"
	c, member, allowed := m.offered[name], model.Node(0).String(), true
	var err error
	switch verb {
	case "open":
		c, err = m.open(name)
		allowed = m.try(member, name, opens)
	case "invent": // no log has it
		c = m.altered(m.ceremonies()[0], func(o *fsm.CeremonyRequest) { o.Expires-- })
	case "sign":
		allowed = m.try("the author", name, "admits", "records", "signs")
	case "finish":
		o, _ := fsm.ParseCeremonyRequest(c.Open)
		m.Approve(o.Ceremony, 2)
		m.Done(o.Ceremony)
		allowed = m.try(member, name, succeeds) && m.try(model.Node(1).String(), name, opens, succeeds)
	case "fail":
		m.deny(c)
		allowed = m.try(member, name, "logs the failure of")
	case "backup": // the approver cannot see it
		allowed = m.try("the author", "", "writes the backup")
	case "cancel":
		err = m.as(theApprover).CancelPlan(m.ctx, m.plan, "")
		allowed = m.try("the approver", "", "sees a cancellation")
	}
	if err != nil || !allowed {
		m.t.Fatalf("%s %s: %v; possible in the model: %t", verb, name, err, allowed)
	}
	if verb == "sign" || m.model.AuthorLies {
		c = m.altered(c, func(*fsm.CeremonyRequest) {}) // adds the author's signature
	}
	m.offered[name] = c
}

// open opens a ceremony without any approval.
func (m *modelLab) open(name string) (api.Ceremony, error) {
	remote, terms := m.configs[theAuthor].Client, m.plan.TermsOfStep(1)
	switch name {
	case "the first deal", "an altered deal":
		return remote.DKEKRekey(m.ctx, api.RekeyRequest{Step: api.RekeyDeal, CeremonyTerms: m.plan.TermsOfStep(3)})
	case "another plan's reshare":
		terms = m.other.TermsOfStep(1)
	}
	return remote.DKEKReshare(m.ctx, api.ReshareRequest{Threshold: 2, CeremonyTerms: terms})
}

// compare offers each ceremony to the model, and to a new process of the approver.
func (m *modelLab) compare(after string) {
	for _, name := range slices.Sorted(maps.Keys(m.offered)) {
		unasked := *m // its state differs afterwards only if the model asks
		unasked.model.Fault = model.RepeatUnconfirmed
		unasked.try("the approver", name, "admits", "records", "signs")
		admits := m.try("the approver", name, "admits", "records", "signs")
		asks, asked := m.state != unasked.state, false
		m.configs[theApprover].Confirm = func(context.Context, operator.Question) error { asked = true; return nil }
		if err := m.as(theApprover).Admit(m.ctx, m.plan, m.offered[name]); admits != (err == nil) || asks != asked {
			m.t.Errorf("%s, after %q: the model admits: %t, asks: %t; the gate returns %v, asks: %t",
				name, after, admits, asks, err, asked)
		}
	}
}
