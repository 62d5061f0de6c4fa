package operator_test

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator"
)

// openAsStep opens a reshare that names a step, with the author's approval, and outside the author's gate.
func (l *planLab) openAsStep(p *operator.Plan, step, threshold int) api.Ceremony {
	l.t.Helper()
	q := api.ReshareRequest{Threshold: threshold, CeremonyTerms: p.TermsOfStep(step)}
	c, err := l.as(theAuthor).Reshare(l.ctx, q)
	must(l.t, err)
	return c
}

func (l *planLab) deny(c api.Ceremony) {
	op := l.as(theAuthor)
	review, err := op.Explain(l.ctx, c)
	must(l.t, err)
	_, err = op.Deny(l.ctx, review, "")
	must(l.t, err)
}

// altered returns a ceremony with another request, which the author has signed too.
func (l *planLab) altered(c api.Ceremony, change func(*fsm.CeremonyRequest)) api.Ceremony {
	o, err := fsm.ParseCeremonyRequest(c.Open)
	must(l.t, err)
	change(o)
	c.Open, err = fsm.EncodeCeremonyRequest(o)
	must(l.t, err)
	signature, err := fsm.SignMessage(l.Operators[theAuthor].Key, fsm.DomainApproval, c.Open)
	must(l.t, err)
	c.Approvals = []api.Approval{{Signature: signature}}
	return c
}

func TestAnApproverStopsAtACeremonyOutsideThePlan(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		try := func(want string, file []byte, step, threshold int) {
			t.Helper()
			_, p := l.approve(theAuthor, file)
			c := l.openAsStep(p, step, threshold)
			err := <-l.follow(theLatecomer, file)
			if l.refused(err, want); !errors.Is(err, operator.ErrPlanDiffers) || len(l.ceremonies()[0].Approvals) != 1 {
				t.Fatalf("%s: %v, approvals %v", want, err, l.ceremonies()[0].Approvals)
			}
			l.deny(c)
		}
		file, stale := l.propose(nil, addingClient("a", 1), l.reshare(2)), l.propose(nil, l.reshare(3))
		try("must be done first", file, 2, 2)
		try("does not permit a ceremony of kind reshare", file, 1, 2)
		try("threshold is 2, but 3", stale, 1, 2)
		op, reviewed := l.approve(theLatecomer, stale) // a later review would find it invalid
		l.carryOut(file)
		try("already done", file, 2, 2)
		l.openAsStep(reviewed, 1, 3)
		err := op.FollowPlan(l.ctx, reviewed, operator.PlanOptions{})
		l.refused(err, "the plan starts at epoch")
		if !errors.Is(err, operator.ErrPlanDiffers) || len(l.ceremonies()[0].Approvals) != 1 {
			t.Fatalf("%v, approvals %v", err, l.ceremonies()[0].Approvals)
		}
	})
}

func TestTheGateRefusesWhatOneNodeMakesUp(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		op, p := l.approve(theApprover, l.propose(nil, l.reshare(2), l.reshare(3)))
		c := l.openAsStep(p, 1, 2)
		l.approveWithoutPlan(c)
		_, err := op.Wait(l.ctx, c)
		must(t, err)
		c = l.openAsStep(p, 2, 3)
		for want, change := range map[string]func(*fsm.CeremonyRequest){
			"did not confirm":              func(o *fsm.CeremonyRequest) { o.Expires-- },
			"would expire":                 func(o *fsm.CeremonyRequest) { o.Expires += 2 * 3600_000 },
			"field Cites":                  func(o *fsm.CeremonyRequest) { o.Cites = &fsm.Cite{} },
			"reason":                       func(o *fsm.CeremonyRequest) { o.Reason += " and more" },
			"is not lost":                  func(o *fsm.CeremonyRequest) { o.NotLost = []string{"S"} },
			"does not identify":            func(o *fsm.CeremonyRequest) { o.Step = fsm.StepRef{} },
			"is not current":               func(o *fsm.CeremonyRequest) { o.Source.Epoch-- },
			"step 3]":                      func(o *fsm.CeremonyRequest) { o.Reason = strings.Replace(o.Reason, "2]", "3]", 1) },
			"the plan has a different key": func(o *fsm.CeremonyRequest) { o.Opener.Fingerprint[0]++ },
			"wrong DKEK":                   func(o *fsm.CeremonyRequest) { o.Source.KCV[0]++; o.Plan.KCV[0]++ },
		} {
			l.refused(op.Admit(l.ctx, p, l.altered(c, change)), want)
		}
		withoutAuthor := c
		withoutAuthor.Approvals = l.altered(c, func(o *fsm.CeremonyRequest) { o.Expires-- }).Approvals
		l.refused(op.Admit(l.ctx, p, withoutAuthor), "has not approved")
		must(t, op.Admit(l.ctx, p, c))
		l.deny(c)
		l.refused(op.Admit(l.ctx, p, c), "no longer waiting")
	})
}

func TestASecondCeremonyForAStepNeedsThePerson(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		_, p := l.approve(theApprover, l.propose(nil, l.reshare(3)))
		admit := func(c api.Ceremony) error { return l.as(theApprover).Admit(l.ctx, p, c) }
		first := l.openAsStep(p, 1, 3)
		must(t, errors.Join(admit(first), admit(first)))
		l.deny(first)
		second := l.openAsStep(p, 1, 3)
		l.refused(admit(second), "already signed ceremony "+first.ID)

		records, _ := filepath.Glob(l.configs[theApprover].Path + ".plans/*/*/step-1")
		intact, err := os.ReadFile(records[0])
		must(t, errors.Join(err, os.Truncate(records[0], 0)))
		l.refused(admit(second), "cannot read the journal")
		must(t, os.WriteFile(records[0], intact, 0o600))

		l.configs[theApprover].Confirm = func(context.Context, operator.Question) error { return nil }
		must(t, admit(second))
		l.deny(second)
		l.configs[theApprover].Confirm = func(ctx context.Context, _ operator.Question) error {
			return l.as(theApprover).CancelPlan(ctx, p, "in another terminal")
		}
		l.refused(admit(l.openAsStep(p, 1, 3)), "in another terminal")
	})
}

func TestTheGateKeepsToThePlannedMembersAndDevices(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		spare := l.Add()
		op := l.as(theAuthor)
		must(t, op.AcceptMembers(l.ctx, spare.Fingerprint().String()))
		cluster, _ := l.Leader().Pins()
		c, err := op.ReplaceDevice(l.ctx, api.ReplaceRequest{Node: spare.Name})
		must(t, err)
		o, err := fsm.ParseCeremonyRequest(c.Open)
		must(t, err)
		o.Opener.Node, o.Opener.Fingerprint = l.Members[0].ID(), l.Members[0].Fingerprint()
		check := func(name string, m plandoc.Member) error {
			i := slices.IndexFunc(cluster.Members, func(m api.Endpoint) bool { return m.Name == name })
			m.Endpoint = cluster.Members[i]
			p, err := op.DraftPlan(l.ctx, []plandoc.Member{m}, rawStep("provision", `"node":"%s"`, spare.ID()))
			must(t, err)
			o.Reason, o.Step = p.TermsOfStep(1).Reason, fsm.StepRef(p.TermsOfStep(1).PlanStep)
			return op.CheckAgainstPlan(p, o.Reason, o)
		}
		must(t, check(l.Members[0].Name, plandoc.Member{Leaves: true}))
		l.refused(check(l.Members[0].Name, plandoc.Member{Leaves: true, Stolen: true}), "the plan removes")
		l.refused(check(spare.Name, plandoc.Member{DeviceSerial: "other"}), "different device")
		l.refused(check(spare.Name, plandoc.Member{DeviceKind: "pcsc"}), "different device")
	})
}

func TestTheGateKeepsTheDKEKFromTheHostOfAPlannedCard(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		op := l.as(theAuthor)
		cluster, _ := l.Leader().Pins()
		c, err := op.Reshare(l.ctx, api.ReshareRequest{})
		must(t, err)
		o, err := fsm.ParseCeremonyRequest(c.Open)
		must(t, err)
		m := cluster.Members
		p, err := op.DraftPlan(l.ctx, []plandoc.Member{{Endpoint: m[0], DeviceKind: "smartcard-hsm"}},
			rawStep("reshare", `"holders":[%q,%q,%q],"threshold":2`, m[0].ID, m[1].ID, m[2].ID))
		must(t, err)
		o.Reason, o.Step = p.TermsOfStep(1).Reason, fsm.StepRef(p.TermsOfStep(1).PlanStep)
		l.refused(op.CheckAgainstPlan(p, o.Reason, o), "would combine the shares itself")
	})
}

// freeFields are those that a node chooses, or takes from the state, in at least one kind of step. The replicated
// state checks them, so the gate asks a majority.
var freeFields = []string{
	"Ceremony", "Escrow.Plan.Dealers",
	"KeyPolicy.Before.KeyOptions.Copies", "KeyPolicy.Key", "Plan.Cluster", "Plan.Dealers",
	"Plan.Former", "Plan.Former.Attempt", "Plan.Former.Epoch", "Plan.Former.Hash", "Plan.Former.Retired", "Plan.KCV",
	"Plan.Origin", "Purpose", "Rewrap.Former.Attempt", "Rewrap.Former.Epoch", "Rewrap.Former.Hash", "Rule",
	"Source.Attempt", "Source.Epoch", "Source.Hash", "Source.KCV",
}

// alterEach changes each value below v in turn, calls try, and changes it back.
func alterEach(v reflect.Value, path string, try func(path string)) {
	if v.Kind() == reflect.Struct {
		for field, value := range v.Fields() {
			alterEach(value, strings.TrimPrefix(path+"."+field.Name, "."), try)
		}
		return
	}
	old := reflect.ValueOf(v.Interface())
	defer v.Set(old)
	switch kind := v.Kind(); {
	case kind == reflect.Array:
		alterEach(v.Index(v.Len()-1), path, try)
		return
	case kind == reflect.Slice && v.Len() > 0:
		alterEach(v.Index(v.Len()-1), path, try)
		v.SetLen(v.Len() - 1)
	case kind == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case kind == reflect.Pointer && v.IsNil():
		v.Set(reflect.New(v.Type().Elem()))
	case kind == reflect.Pointer:
		alterEach(v.Elem(), path, try)
		v.SetZero()
	case kind == reflect.String:
		v.SetString(v.String() + "x")
	case kind == reflect.Bool:
		v.SetBool(!v.Bool())
	case v.CanInt():
		v.SetInt(2*v.Int() + 1)
	default:
		v.SetUint(v.Uint() + 1)
	}
	try(path)
}

// stepsOfEveryCeremony returns a whole rekey, and changes of the policy, a client, a key, a rule and the operators.
func (l *planLab) stepsOfEveryCeremony() []plandoc.Step {
	remote, m := l.configs[theAuthor].Client, l.Members
	now, statusErr := remote.DKEKStatus(l.ctx)
	policy, policyErr := remote.PolicyShow(l.ctx)
	must(l.t, errors.Join(statusErr, policyErr))
	before, _ := json.Marshal(policy)
	policy.StaleForSeconds *= 2
	after, _ := json.Marshal(policy)
	approvers, _ := json.Marshal(l.configs[theAuthor].Cluster.Operators.Operators)
	a, _ := testage.GenerateIdentity()
	b, _ := testage.GenerateIdentity()
	l.author = &founder{identity: a} // the plan does not state the kinds of the devices that it erases
	former, key := `"former":"`+now.KCV+`"`, `"name":"k","type":"ed25519"`
	refill := func(i int) plandoc.Step { return rawStep("refill", `%s,"node":"%s"`, former, m[i].ID()) }
	return []plandoc.Step{
		rawStep("policy", `"before":%s,"after":%s,"approvals_before":2,"approvals_after":2`, before, after),
		addingClient("a", 1),
		rawStep("key", `"round":2,"after":{%s}`, key),
		rawStep("key", `"round":3,"before":{%s},"after":{%[1]s,"copies":2}`, key),
		rawStep("rule", `"round":4,"key":"k","after":{"approvals":2,"approvers":%s}`, approvers),
		l.reshare(2),
		rawStep("deal", "%s,%s", former, l.holders(2)),
		rawStep("rewrap", `%s,"writer":"%s","checker":"%s"`, former, m[0].ID(), m[1].ID()),
		rawStep("escrow", `"threshold":2,"people":[{"name":"operator-0","recipient":"%s"},{"name":"b","recipient":"%s"}],
			"writer":"%s"`, a.Recipient(), b.Recipient(), m[0].ID()),
		refill(0), refill(1), refill(2),
		rawStep("drop", "%s", former),
		rawStep("retire", "%s,%s", former, l.holders(2)),
		removingOperator(l.Operators[theLatecomer].Public().Fingerprint().String(), policy),
	}
}

// Even if all nodes lie, they can change no field but the free ones, at any depth.
func TestAPlanFixesEveryFieldThatIsNotFree(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		l.startDualControl()
		file := l.propose(nil, l.stepsOfEveryCeremony()...)
		l.carryOut(file)
		op, p := l.approve(theApprover, file)
		var passed []string
		for _, c := range l.ceremonies() {
			o, err := fsm.ParseCeremonyRequest(c.Open)
			must(t, err)
			must(t, op.CheckAgainstPlan(p, c.Reason, o))
			alterEach(reflect.ValueOf(o).Elem(), "", func(path string) {
				encoded, _ := fsm.EncodeCeremonyRequest(o)
				parsed, err := fsm.ParseCeremonyRequest(encoded)
				if err == nil && op.CheckAgainstPlan(p, c.Reason, parsed) == nil {
					passed = append(passed, path)
				}
			})
		}
		if passed = slices.Compact(slices.Sorted(slices.Values(passed))); !slices.Equal(passed, freeFields) {
			t.Errorf("a node can change\n%q, want\n%q", passed, freeFields)
		}
	})
}
