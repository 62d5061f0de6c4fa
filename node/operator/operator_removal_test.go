package operator_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

const (
	theLeaver    = theLatecomer
	theSuccessor = theLatecomer + 1
)

// leaverLab has the key "release", the client "client-1", and a successor who is not yet an operator.
type leaverLab struct {
	*planLab
	laptop     *client.Client
	escrowKeys map[string]*age.X25519Identity
	request    operator.OperatorRemoval
}

func inLeaverLab(t *testing.T, test func(*testing.T, *leaverLab)) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, lab *planLab) {
		l := &leaverLab{planLab: lab, laptop: lab.Client(), escrowKeys: map[string]*age.X25519Identity{}}
		_, err := l.laptop.KeyCreate(l.ctx, api.KeyCreateRequest{Name: "release", Type: "ed25519"})
		must(t, err)
		l.Operators = append(l.Operators, nodetest.NewOperator("dave"))
		config := l.OperatorConfig(theSuccessor)
		config.Path = filepath.Join(t.TempDir(), "cluster.json")
		must(t, config.Cluster.Write(config.Path))
		l.configs = append(l.configs, config)
		l.request.Operators = []string{l.name(theLeaver)}
		test(t, l)
	})
}

func (l *leaverLab) name(who int) string { return l.Operators[who].Name }

func (l *leaverLab) successor() *api.OperatorKey {
	return &api.OperatorKey{Name: "dave", Public: l.Operators[theSuccessor].Public().Public}
}

// requireApprovers gives the key a rule that needs two of these people.
func (l *leaverLab) requireApprovers(people ...int) {
	q := api.KeyRuleRequest{Key: "release", Approvals: 2}
	for _, who := range people {
		q.Approvers = append(q.Approvers, l.name(who))
	}
	c, err := l.as(theAuthor).SetKeyRule(l.ctx, q)
	must(l.t, err)
	l.approveWithoutPlan(c)
}

func (l *leaverLab) escrowFor(people ...int) (holders []api.EscrowPerson) {
	for _, who := range people {
		name := l.name(who)
		if l.escrowKeys[name] == nil {
			key, err := testage.GenerateIdentity()
			must(l.t, err)
			l.escrowKeys[name] = key
		}
		holders = append(holders, api.EscrowPerson{Name: name, Recipient: l.escrowKeys[name].Recipient().String()})
	}
	return holders
}

// rekeyAndEscrow replaces the DKEK, and gives the three operators its escrow. It does not retire the former DKEK.
func (l *leaverLab) rekeyAndEscrow() {
	l.change(operator.ClusterChange{Rekey: true, Escrow: l.escrowFor(theAuthor, theApprover, theLeaver)})
}

func (l *leaverLab) change(q operator.ClusterChange) {
	p, err := l.as(theAuthor).PlanClusterChange(l.ctx, q)
	must(l.t, err)
	l.carryOut(l.sign(p))
}

// sign returns the file of a plan that the author has approved.
func (l *leaverLab) sign(p *operator.Plan) []byte {
	must(l.t, l.as(theAuthor).ApprovePlan(l.ctx, p))
	file, err := p.Encode()
	must(l.t, err)
	return file
}

// wantPlan drafts the request, and checks that the kinds of its steps begin with prefix. A final "$" matches the end.
func (l *leaverLab) wantPlan(prefix string) *operator.Plan {
	l.t.Helper()
	p, err := l.as(theAuthor).PlanOperatorRemoval(l.ctx, l.request)
	must(l.t, err)
	kinds := ""
	for _, step := range p.Steps {
		kinds += step.Kind + " "
	}
	if !strings.HasPrefix(kinds+"$", prefix) {
		l.t.Fatalf("the steps are %q, want %q", kinds, prefix)
	}
	return p
}

func (l *leaverLab) wantRefusal(text string) {
	l.t.Helper()
	_, err := l.as(theAuthor).PlanOperatorRemoval(l.ctx, l.request)
	wantText(l.t, err, text)
}

func (l *leaverLab) wantRule(want string) {
	l.t.Helper()
	list, err := l.as(theAuthor).Client().KeyRuleList(l.ctx, api.KeyRuleQuery{Key: "release"})
	must(l.t, err)
	if got := describe.RuleFromWire(list.Rules[0]).String(); got != want {
		l.t.Errorf("the rule is %s, want %s", got, want)
	}
}

func (l *leaverLab) wantLockedOut(who string, c *client.Client) {
	l.t.Helper()
	virtualtime.Sleep(time.Second)
	ctx, cancel := context.WithTimeout(l.ctx, 10*time.Second)
	defer cancel()
	if _, err := c.KeyList(ctx, api.KeyListQuery{}); err == nil {
		l.t.Errorf("%s still has access", who)
	}
}

// rehearse checks whether a person's only escrow file belongs to the DKEK of a new backup.
func (l *leaverLab) rehearse(who int) error {
	op, name, backup := l.as(theAuthor), l.name(who), filepath.Join(l.t.TempDir(), "new.backup")
	_, err := op.Backup(l.ctx, backup)
	must(l.t, err)
	content, err := os.ReadFile(escrowPath(l.folder, name))
	must(l.t, err)
	keys := (&founder{identity: l.escrowKeys[name]}).keys
	_, err = op.RehearseRestore(l.ctx, backup, operator.EscrowFile{Name: name, Content: content, Identities: keys})
	return err
}

func reviewText(p *operator.Plan) (text string) {
	for _, line := range p.Lines {
		text += line.Label + ": " + line.Text + "\n"
	}
	return text
}

func TestOnePlanReplacesALeaverEverywhere(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theAuthor, theApprover, theLeaver)
		l.rekeyAndEscrow()
		l.change(operator.ClusterChange{Retire: true})
		must(t, l.rehearse(theLeaver))

		q := &l.request
		q.Successor, q.Rules, q.Clients = l.successor(), true, []string{"client-1"}
		q.Rekey, q.Escrow = true, l.escrowFor(theAuthor, theApprover, theLeaver)
		l.wantRefusal("must not receive a share")
		q.Escrow = l.escrowFor(theAuthor, theApprover, theSuccessor)
		p := l.wantPlan("client operators rule operators deal")
		if text := reviewText(p); strings.Contains(text, "still have") || strings.Contains(text, "key release") {
			t.Errorf("the review warns of something that the plan resolves:\n%s", text)
		}
		l.carryOut(l.sign(p))
		if again := l.wantPlan(""); again.ID != p.ID || again.State != api.PlanDone {
			t.Errorf("the plan is %s afterwards, or another one", again.State)
		}

		l.wantLockedOut("the leaver", l.configs[theLeaver].Client)
		l.wantLockedOut("the leaver's client", l.laptop)
		must(t, l.rehearse(theSuccessor))
		wantText(t, l.rehearse(theLeaver), "DKEK")

		app, sign := l.Client(), api.SignRequest{Key: "release", Inputs: [][]byte{[]byte("a release")}}
		_, err := app.KeySign(l.ctx, sign)
		pending, ok := errors.AsType[*api.Error](err)
		if !ok || pending.Pending == nil {
			t.Fatalf("KeySign = %v, want a request for approvals", err)
		}
		for _, who := range []int{theSuccessor, theApprover} {
			op := l.as(who)
			review, err := op.Review(l.ctx, pending.Pending.Ceremony)
			must(t, err)
			_, err = op.Approve(l.ctx, review)
			must(t, err)
		}
		_, err = app.KeySign(l.ctx, sign)
		must(t, err)
	})
}

func TestALeaverApprovesTheRuleThatNeedsThem(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theApprover, theLeaver)
		l.request.Rules = true
		l.wantRefusal("would be left with too few approvers")

		l.request.Successor = l.successor()
		file := l.sign(l.wantPlan("operators rule operators $"))
		author, approver := l.follow(theAuthor, file), l.follow(theApprover, file)
		virtualtime.Sleep(30 * time.Second)
		l.wantRule("2 of operator-1, operator-2")

		leaver := l.follow(theLeaver, file) // joins after the operators have changed
		must(t, errors.Join(<-author, <-approver))
		wantText(t, <-leaver, "you are no longer an operator")
		l.wantRule("2 of dave, operator-1")
		l.wantLockedOut("the leaver", l.configs[theLeaver].Client)
	})
}

func TestARemovalLocksARuleOnlyAfterATheft(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theApprover, theLeaver)
		l.wantRefusal("would be left with too few approvers")
		q := api.GovernRequest{Number: 1, Remove: []string{l.Operators[theLeaver].Public().Fingerprint().String()}}
		_, err := l.as(theAuthor).Client().OperatorGovern(l.ctx, q)
		if refusal, ok := errors.AsType[*api.Error](err); !ok || refusal.Cause != api.CauseTooFewApprovers {
			t.Fatalf("the route returns %v, want a refusal", err)
		}

		l.request.Stolen, l.request.Rules = true, true
		p := l.wantPlan("operators $")
		wantLine(t, p, "cannot be used after this change")
		l.carryOut(l.sign(p))
		l.wantLockedOut("the thief", l.configs[theLeaver].Client)
	})
}

func TestAStolenKeyIsRemovedAtCommandVersion14(t *testing.T) {
	withRekeyAt14(t, func(t *testing.T, r *replacing) {
		ctx := t.Context()
		approve := func(c api.Ceremony, err error) {
			t.Helper()
			must(t, err)
			review, err := r.as(1).Review(ctx, c.ID)
			must(t, err)
			_, err = r.as(1).Approve(ctx, review)
			must(t, err)
		}
		carol := nodetest.NewOperator("carol").Public()
		approve(r.as(0).Govern(ctx, api.GovernRequest{Add: []api.OperatorKey{{Name: "carol", Public: carol.Public}}}))
		approve(r.as(0).SetKeyRule(ctx, api.KeyRuleRequest{Key: "k", Approvals: 1, Approvers: []string{"carol"}}))

		_, err := r.as(0).Govern(ctx, api.GovernRequest{Remove: []string{"carol"}})
		wantText(t, err, "too few approvers")
		approve(r.as(0).Govern(ctx, api.GovernRequest{Remove: []string{"carol"}, Stolen: true}))
		set, err := r.as(1).Client().OperatorList(ctx)
		must(t, err)
		if len(set.Operators) != 2 {
			t.Errorf("%d operators remain, want 2", len(set.Operators))
		}

		_, err = r.as(0).PlanClusterChange(ctx, operator.ClusterChange{Rekey: true, Escrow: r.change.Escrow, EscrowThreshold: 1})
		wantText(t, err, "requires command version 15")
	})
}

func TestAThiefCannotStopTheirRemoval(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theAuthor, theApprover, theLeaver)
		l.request.Stolen, l.request.Rules = true, true
		l.request.Successor = l.successor()
		l.request.Successor.Name = l.name(theLeaver) // the same person, with a new key
		p := l.wantPlan("operators rule $")
		file := l.sign(p)
		author := l.follow(theAuthor, file)
		virtualtime.Sleep(5 * time.Second)
		thief, seen := l.approve(theLeaver, file)
		must(t, thief.CancelPlan(l.ctx, seen, "no"))
		virtualtime.Sleep(5 * time.Second)

		must(t, errors.Join(<-l.follow(theApprover, file), <-author))
		l.wantLockedOut("the thief", l.configs[theLeaver].Client)
		if again := l.wantPlan(""); again.ID != p.ID {
			t.Error("the same request plans the removal of the new key")
		}
	})
}

func TestANewKeyTakesThePlaceOfOneThatWasRemoved(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theAuthor, theApprover, theLeaver)
		c, err := l.as(theAuthor).Govern(l.ctx, api.GovernRequest{Remove: l.request.Operators, Stolen: true})
		must(t, err)
		l.approveWithoutPlan(c)
		virtualtime.Sleep(time.Second)

		l.request.Rules, l.request.Successor = true, l.successor()
		l.carryOut(l.sign(l.wantPlan("operators rule $")))
		l.wantRule("2 of dave, operator-0, operator-1")
	})
}

func TestAnApproverClientLeavesAfterItsRule(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		phone := nodetest.NewOperator("phone")
		l.Operators = append(l.Operators, phone)
		q := api.ClientAddRequest{Name: phone.Name, Role: api.Approver, Public: phone.Public().Public}
		_, err := l.as(theAuthor).Client().ClientAdd(l.ctx, q)
		must(t, err)
		l.requireApprovers(theAuthor, theApprover, len(l.Operators)-1)

		l.request.Rules, l.request.Clients = true, []string{"phone"}
		l.carryOut(l.sign(l.wantPlan("rule client operators $")))
		l.wantRule("2 of operator-0, operator-1")
	})
}

func TestABlockedRekeyDoesNotDelayARemoval(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.rekeyAndEscrow() // blocks another rekey until its former DKEK is retired
		l.request.Clients = []string{"client-1"}
		l.request.Rekey, l.request.Escrow = true, l.escrowFor(theAuthor, theApprover)
		p := l.wantPlan("client operators $")
		wantLine(t, p, "operator-2 will still have an escrow share")
		l.carryOut(l.sign(p))
		l.wantLockedOut("the leaver", l.configs[theLeaver].Client)

		l.wantRefusal("is not retired yet")
		l.change(operator.ClusterChange{Retire: true})
		l.carryOut(l.sign(l.wantPlan("deal")))
		wantText(t, l.rehearse(theLeaver), "DKEK")
	})
}

func TestARemovalCanDeclareADeviceNotLost(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		row, _ := l.Leader().View().Member(l.Leader().ID())
		loss := api.RetireRequest{Serial: row.Device.Serial, KCV: row.Device.KCV.String(), Lost: true, Reason: "mistake"}
		clustertest.Call(l.Cluster, l.Leader(), api.DeviceRetire, loss, nil)
		virtualtime.Sleep(time.Second)
		l.requireApprovers(theAuthor, theApprover, theLeaver)

		q := &l.request
		q.Rules, q.Clients, q.NotLost = true, []string{"client-1"}, []string{loss.Serial}
		l.wantRefusal("--not-lost requires --rekey")
		q.Rekey, q.Escrow, q.NotLost = true, l.escrowFor(theAuthor, theApprover), nil
		l.wantPlan("client rule operators $")
		q.NotLost = []string{loss.Serial}
		p := l.wantPlan("client rule operators deal")
		wantWarningLine(t, p, "lets device "+loss.Serial+" get the DKEK")
		l.carryOut(l.sign(p))
		must(t, l.rehearse(theApprover))
	})
}

func TestARemovalDoesNotTakeOverARekeyForTheLeaver(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		clustertest.RekeyUpTo(l.Cluster, api.RekeyRefill)
		people := l.escrowFor(theAuthor, theApprover, theLeaver)
		c, err := l.as(theAuthor).Escrow(l.ctx, api.EscrowRequest{People: people, Threshold: 2, AllowCollection: true})
		must(t, err)
		l.approveWithoutPlan(c)
		virtualtime.Sleep(10 * time.Second)

		l.request.Rekey = true
		l.carryOut(l.sign(l.wantPlan("operators $")))
		l.wantRefusal("a previous rekey is unfinished")
	})
}

func TestAStolenEscrowKeyGetsNoNewShare(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.rekeyAndEscrow()
		l.change(operator.ClusterChange{Retire: true})
		q := &l.request
		q.Stolen, q.Rekey, q.Successor = true, true, l.successor()
		q.Successor.Name = l.name(theLeaver) // the same person, with a new key
		q.Escrow = l.escrowFor(theAuthor, theApprover, theLeaver)
		l.wantRefusal("may have been stolen too")

		delete(l.escrowKeys, l.name(theLeaver))
		q.Escrow = l.escrowFor(theAuthor, theApprover, theLeaver)
		p := l.wantPlan("operators deal")
		wantWarningLine(t, p, "nobody else has the escrow key")
		l.carryOut(l.sign(p))
		if again := l.wantPlan(""); again.ID != p.ID {
			t.Errorf("the same request plans %v", again.Steps)
		}
	})
}

func TestALeaverWhoDeniesTheSuccessorIsRemovedWithoutTheRules(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		l.requireApprovers(theAuthor, theApprover, theLeaver)
		l.request.Successor, l.request.Rules = l.successor(), true
		author := l.follow(theAuthor, l.sign(l.wantPlan("operators rule operators $")))
		virtualtime.Sleep(5 * time.Second)
		leaver := l.as(theLeaver)
		review, err := leaver.Review(l.ctx, l.ceremonies()[0].ID)
		must(t, err)
		_, err = leaver.Deny(l.ctx, review, "no")
		must(t, err)
		wantMatch(t, operator.Hint(<-author), "without --rules, or with --stolen")

		l.request.Rules = false
		l.carryOut(l.sign(l.wantPlan("operators $")))
		l.wantLockedOut("the leaver", l.configs[theLeaver].Client)
	})
}

func TestMistakenRemovalsAreRefused(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		leaver := l.request.Operators
		sameKey := &api.OperatorKey{Name: "dave", Public: l.Operators[theLeaver].Public().Public}
		for text, q := range map[string]operator.OperatorRemoval{
			"is not an operator":   {Operators: []string{"nobody"}},
			"is not a client":      {Operators: leaver, Clients: []string{"client-2"}},
			"its own author":       {Operators: []string{l.name(theAuthor)}},
			"the same key":         {Operators: leaver, Successor: sameKey},
			"3 approvals from 2":   {Operators: leaver, Approvals: 3},
			"require --rekey":      {Operators: leaver, Escrow: l.escrowFor(theAuthor, theApprover)},
			"requires 2 approvals": {Operators: leaver, Rekey: true, Escrow: l.escrowFor(theAuthor, theApprover), EscrowThreshold: 1},
		} {
			l.request = q
			l.wantRefusal(text)
		}
	})
}

// The author writes the step's policy, and the review calls it unchanged.
func TestAChangeOfOperatorsCannotHideAChangeOfPolicy(t *testing.T) {
	inLeaverLab(t, func(t *testing.T, l *leaverLab) {
		author := l.as(theAuthor)
		policy, err := author.Client().PolicyShow(l.ctx)
		must(t, err)
		policy.Copies++
		leaver := l.Operators[theLeaver].Public().Fingerprint().String()
		file := l.propose(nil, removingOperator(leaver, policy))
		op, p := l.approve(theApprover, file)
		c, err := author.Govern(l.ctx, api.GovernRequest{Remove: []string{leaver}, Policy: &policy, CeremonyTerms: p.TermsOfStep(1)})
		must(t, err)
		wantText(t, op.Admit(l.ctx, p, c), "the plan misstates it")
	})
}

func TestEitherOfTwoPeopleOpensTheirEscrow(t *testing.T) {
	testtier.Long(t)
	inSoleSite(t, func(t *testing.T, s *soleSite) {
		s.setup.People, s.setup.Escrow, s.setup.EscrowThreshold = s.team.People[:2], s.team.Escrow[:2], 1
		s.prepareAll(s.setup.People)
		s.setUp()
		_, err := s.as(0).Client().KeyCreate(t.Context(), api.KeyCreateRequest{Name: "k", Type: "ed25519"})
		must(t, err)
		backup := s.backUp()
		for _, f := range s.people[:2] {
			content, err := os.ReadFile(escrowPath(s.people[0].folder, f.Name))
			must(t, err)
			file, err := escrow.Parse(content)
			must(t, err)
			share, err := file.Open(f.identity)
			must(t, err)
			whole, err := file.ComputePartial(share, []string{f.Name})
			must(t, err)
			if got := fmt.Sprint(dkek.KCVOf(whole)); got != s.status().DKEK.KCV {
				t.Errorf("the file of %s yields the DKEK %s", f.Name, got)
			}
			_, err = s.as(0).RehearseRestore(t.Context(), backup, operator.EscrowFile{Content: content, Identities: f.keys})
			must(t, err)
		}

		warns := func() bool {
			return slices.ContainsFunc(s.status().Warnings, func(text string) bool {
				return strings.HasPrefix(text, "alice or bob alone can still recover")
			})
		}
		if warns() {
			t.Error("the status warns of an escrow that the policy allows")
		}
		_, err = s.as(0).Govern(t.Context(), api.GovernRequest{Approvals: 2})
		must(t, err)
		if !warns() {
			t.Error("the status does not warn that the escrow bypasses the second approval")
		}
	})
}

func removingOperator(fingerprint string, policy api.Policy) plandoc.Step {
	encoded, _ := json.Marshal(policy)
	return rawStep("operators", `"remove":[%q],"approvals":2,"policy":%s`, fingerprint, encoded)
}

func (s *lostSite) addAndRemoveCarol() {
	carol := s.setup.People[2]
	s.changeOperators(api.GovernRequest{Add: []api.OperatorKey{carol}})
	s.changeOperators(api.GovernRequest{Remove: []string{fsm.FingerprintOf(carol.Public).String()}})
}

func TestAddingARemovedOperatorWarns(t *testing.T) {
	testtier.Long(t)
	inLostSite(t, func(t *testing.T, s *lostSite) {
		s.addAndRemoveCarol()
		opened, err := s.as(0).Govern(t.Context(), api.GovernRequest{Add: s.setup.People[2:]})
		must(t, err)
		review, err := s.as(1).Review(t.Context(), opened.ID)
		must(t, err)
		if got := strings.Join(review.Warnings, "; "); !strings.Contains(got, "key of carol was removed") {
			t.Errorf("the warnings are %q", got)
		}
	})
}
