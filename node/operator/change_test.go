package operator_test

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// followChanges carries out a plan. Everybody is interrupted whenever they report something new, and starts again.
// Approvers then have an empty journal, like one who comes late.
func followChanges(
	t *testing.T, changes []operator.Change, author *operator.Operator, approvers ...operator.Config,
) *operator.Plan {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	plan, err := author.PlanChanges(ctx, "test", "", 0, changes)
	must(t, err)
	must(t, author.ApprovePlan(ctx, plan))
	if again, err := author.PlanChanges(ctx, "test", "", 0, nil); err != nil || again.ID != plan.ID {
		t.Fatalf("the unfinished plan is not found: %v", err)
	}
	file, err := plan.Encode()
	must(t, err)
	var group sync.WaitGroup
	for i := range len(approvers) + 1 {
		group.Go(func() {
			var err error
			for seen, again := map[string]bool{}, true; again; {
				op := author
				if i < len(approvers) {
					op = operator.New(approvers[i])
				}
				p, readErr := op.ReadPlan(ctx, file)
				if err = readErr; err != nil {
					break
				} else if err = op.ApprovePlan(ctx, p); err != nil {
					break
				}
				running, interrupt := context.WithCancel(ctx)
				err = op.FollowPlan(running, p, operator.PlanOptions{Progress: func(_ int, detail string) {
					if !seen[detail] && strings.Contains(detail, "step ") {
						seen[detail] = true
						interrupt()
					}
				}})
				again = err != nil && running.Err() != nil && ctx.Err() == nil
				interrupt()
			}
			if err != nil {
				t.Errorf("person %d: %v", i, err)
				cancel()
			}
		})
	}
	if group.Wait(); t.Failed() {
		t.FailNow()
	}
	return plan
}

// alterEachValue changes each value below v in turn, and calls check meanwhile.
func alterEachValue(v reflect.Value, path string, check func(path string)) {
	if v.Kind() == reflect.Struct && v.Type() != reflect.TypeFor[time.Time]() {
		for field, value := range v.Fields() {
			if field.IsExported() || field.Anonymous {
				alterEachValue(value, path+"."+field.Name, check)
			}
		}
		return
	}
	old := reflect.ValueOf(v.Interface())
	switch kind := v.Kind(); {
	case kind == reflect.Struct:
		v.Set(reflect.ValueOf(v.Interface().(time.Time).AddDate(200, 0, 0)))
	case kind == reflect.Array:
		alterEachValue(v.Index(0), path, check)
		return
	case kind == reflect.Pointer && v.IsNil():
		v.Set(reflect.New(v.Type().Elem()))
	case kind == reflect.Pointer:
		alterEachValue(v.Elem(), path, check)
		v.SetZero()
	case kind == reflect.Slice && v.Len() == 0:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case kind == reflect.Slice:
		alterEachValue(v.Index(v.Len()-1), path, check)
		v.SetLen(v.Len() - 1)
	case kind == reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf("other"), reflect.Zero(v.Type().Elem()))
	case kind == reflect.String:
		v.SetString(v.String() + "x")
	case kind == reflect.Bool:
		v.SetBool(!v.Bool())
	case v.CanInt():
		v.SetInt(v.Int() + 1 + v.Int()/2)
	default:
		v.SetUint(v.Uint() ^ 1)
	}
	check(path)
	v.Set(old)
}

// checkAlteredOpens checks that each step had at most one ceremony, and permits no other terms than those.
func checkAlteredOpens(t *testing.T, remote *client.Client, p *operator.Plan, ceremonies int) {
	t.Helper()
	list, err := remote.CeremonyList(t.Context(), api.CeremonyListQuery{Limit: api.MaxPage})
	must(t, err)
	for _, c := range list.Ceremonies {
		if !strings.Contains(c.Reason, p.ID[:32]) {
			continue
		}
		ceremonies--
		c, err = remote.CeremonyShow(t.Context(), api.CeremonyQuery{ID: c.ID})
		must(t, err)
		o, err := fsm.ParseCeremonyRequest(c.Open)
		must(t, err)
		must(t, p.CheckTermsOfStep(o))
		byState := map[string]bool{ // the state refuses wrong ones, and the gate waits for that
			"KeyPolicy.Key": true, "KeyPolicy.Before.KeyOptions.Copies": true, "Rule.Hash": true, "Rule": o.Rule == nil,
		}
		if o.Permit != nil && o.Permit.Client != nil && o.Permit.Client.Auth == fsm.AuthToken {
			o.Permit.Client.Auth = fsm.AuthKey
			if p.CheckTermsOfStep(o) == nil {
				t.Errorf("%s permits a key in place of a token", c.Reason)
			}
			o.Permit.Client.Auth = fsm.AuthToken
		}
		for _, field := range []string{"Permit", "Proposal", "Change", "KeyPolicy", "Rule"} {
			alterEachValue(reflect.ValueOf(o).Elem().FieldByName(field), field, func(path string) {
				encoded, _ := fsm.EncodeCeremonyRequest(o)
				altered, err := fsm.ParseCeremonyRequest(encoded)
				if err == nil && !byState[path] && p.CheckTermsOfStep(altered) == nil {
					t.Errorf("%s of %s %s can be altered", path, c.Kind, c.Reason)
				}
			})
		}
	}
	if ceremonies != 0 {
		t.Errorf("%d ceremonies more than expected", -ceremonies)
	}
}

func newClientChange(person *nodetest.Operator, role api.Who, after *operator.Rights) *operator.ClientChange {
	key := person.Public()
	return &operator.ClientChange{
		Name: key.Name, Fingerprint: key.Fingerprint().String(), Role: role, Public: key.Public, After: after,
	}
}

func TestChangesSurviveInterruptionsAndPermitOnlyTheirTerms(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), c.OperatorConfig(1)
		remote, carol := alice.Client(), nodetest.NewOperator("carol")
		policy := dualControl(t, alice)
		hours := &api.Hours{Days: []string{"mon"}, From: "08:00", Until: "18:00", Zone: "UTC"}
		app := newClientChange(nodetest.NewOperator("app"), api.User, &operator.Rights{
			Prefixes: []string{"db/"}, Verbs: []api.Verb{api.VerbSign, api.VerbList},
			Limits: []api.Limit{{Keys: "db/*", Count: 5, PerSeconds: 60, Hours: hours}},
		})
		auditor := newClientChange(nodetest.NewOperator("audit"), api.Auditor, &operator.Rights{})
		ruleOf := func(number uint64, p *nodetest.Operator, clients ...string) api.KeyRule {
			approvers := []api.OperatorKey{{Name: p.Name, Public: p.Public().Public}}
			return api.KeyRule{Number: number, Approvals: 1, Approvers: approvers, Clients: clients}
		}
		rule := ruleOf(1, carol, "carol")
		key := api.KeyCreateRequest{Name: "db/k", Type: "ecdsa-p256", Clients: []string{auditor.Fingerprint}}
		checkAlteredOpens(t, remote, followChanges(t, []operator.Change{
			app, auditor, policy, newClientChange(carol, api.Approver, &operator.Rights{}),
			&operator.KeyChange{After: key}, &operator.RuleChange{Key: key.Name, After: rule},
		}, alice, bob), 5)

		c.Operators = append(c.Operators, carol) // for her configuration
		app.Before, app.After = app.After, &operator.Rights{
			Prefixes: []string{"db/k"}, Verbs: []api.Verb{api.VerbSign, api.VerbVerify},
			Limits: []api.Limit{{Keys: "db/k", Count: 9, PerSeconds: 60}},
		}
		auditor.Before, auditor.After = auditor.After, nil
		next := key
		next.Clients, next.Copies, next.RotateEverySeconds = []string{app.Fingerprint}, 2, 7200
		next.Labels = map[string]string{"team": "db"}
		checkAlteredOpens(t, remote, followChanges(t, []operator.Change{
			app, auditor, &operator.KeyChange{Before: &key, After: next, Rule: rule},
			&operator.RuleChange{Key: key.Name, Before: rule, After: ruleOf(2, c.Operators[1])},
		}, alice, bob, c.OperatorConfig(2)), 5)

		got, err := remote.KeyShow(ctx, api.KeyQuery{Key: key.Name})
		if err != nil || got.Copies != 2 || got.RotateEverySeconds != 7200 || got.Labels["team"] != "db" ||
			got.Clients[0] != app.Fingerprint || got.Rule.Clients != nil || got.Newest != 1 {
			t.Errorf("%+v: %v", got, err)
		}
		list, err := remote.ClientList(ctx)
		must(t, err)
		if a := list.Clients[0]; len(list.Clients) != 2 ||
			!reflect.DeepEqual(app.After, &operator.Rights{Prefixes: a.Prefixes, Verbs: a.Verbs, Limits: a.Limits}) {
			t.Errorf("%+v", list)
		}

		open := next // under a rule that does not name the author
		open.Clients, rule = nil, ruleOf(2, c.Operators[1])
		followChanges(t, []operator.Change{&operator.KeyChange{Before: &next, After: open, Rule: rule}}, alice, bob)
		followChanges(t, []operator.Change{&operator.RuleChange{Key: key.Name, Before: rule}}, alice, bob)
		if _, err := alice.PlanChanges(ctx, "test", "", 0, nil); !errors.Is(err, operator.ErrUnchanged) {
			t.Errorf("after the end: %v", err)
		}
	})
}

// dualControl returns the change that turns dual control on in a cluster that needs two approvals.
func dualControl(t *testing.T, op *operator.Operator) *operator.PolicyChange {
	t.Helper()
	present, err := op.Client().PolicyShow(t.Context())
	must(t, err)
	policy := &operator.PolicyChange{Before: present, After: present, ApprovalsBefore: 2, ApprovalsAfter: 2}
	policy.After.DualControl = new(true)
	return policy
}

func TestChangesPermitOnlyTheirKindBindingAndEnd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), c.OperatorConfig(1)
		policy := dualControl(t, alice)
		inDays := func(n int) *time.Time { return new(time.Now().AddDate(0, 0, n).Truncate(time.Second)) }
		rights := operator.Rights{Prefixes: []string{"a"}, Verbs: []api.Verb{api.VerbSign}, EndsAt: inDays(5)}
		binding := &fsm.LoginBinding{Issuer: "i", Audience: "a", Claims: map[string]string{"sub": "s"},
			Keys: [][]byte{c.Operators[0].Public().Public}}
		login := &operator.ClientChange{Name: "ci", Fingerprint: binding.Fingerprint().String(), Role: api.User,
			Auth: api.AuthLogin, Login: (*api.LoginBinding)(binding), After: &rights}
		token := &operator.ClientChange{Name: "web", Fingerprint: strings.Repeat("1", 64), Role: api.User,
			Auth: api.AuthToken, After: &rights}
		auditor := newClientChange(nodetest.NewOperator("audit"), api.Auditor, &operator.Rights{EndsAt: inDays(5)})

		disguised := *login // shows approvers another binding than the one that they would permit
		disguised.Fingerprint = token.Fingerprint
		_, err := alice.PlanChanges(ctx, "", "", 0, []operator.Change{&disguised})
		if !errors.Is(err, operator.ErrInvalid) {
			t.Errorf("a login with another fingerprint: %v", err)
		}
		changes := []operator.Change{auditor, login, token}
		checkAlteredOpens(t, alice.Client(), followChanges(t, append(changes, policy), alice, bob), 4)
		for i, end := range []*time.Time{inDays(2), inDays(9), nil} { // only an earlier end needs no approvals
			virtualtime.Sleep(time.Second) // plans are ordered by their time
			for _, change := range []*operator.ClientChange{auditor, login, token} {
				change.Before, change.After = change.After, new(*change.After)
				change.After.EndsAt = end
			}
			checkAlteredOpens(t, alice.Client(), followChanges(t, changes, alice, bob), 3*min(i, 1))
			list, err := alice.Client().ClientList(ctx)
			must(t, err)
			for _, got := range list.Clients {
				if (got.EndsAt == nil) != (end == nil) || end != nil && !end.Equal(*got.EndsAt) {
					t.Errorf("%s ends at %v, want %v", got.Name, got.EndsAt, end)
				}
			}
		}
		for i, prefix := range []string{"a", "ab"} { // the second change has a step that only takes rights away
			virtualtime.Sleep(time.Second)
			next := *login.Login
			next.Keys, next.SessionSeconds = [][]byte{c.Operators[1].Public().Public}, int64(60-60*i)
			login.Before = &operator.Rights{Prefixes: rights.Prefixes, Verbs: rights.Verbs}
			login.After = &operator.Rights{Prefixes: []string{prefix}, Verbs: rights.Verbs, Login: &next}
			checkAlteredOpens(t, alice.Client(), followChanges(t, []operator.Change{login}, alice, bob), 1)
			if got, _ := c.Members[0].View().Client(binding.Fingerprint()); !got.Login.Equal((*fsm.LoginBinding)(&next)) {
				t.Errorf("the login is %+v", got.Login)
			}
			login.Login = new(next)
		}
		login.After.Login.Issuer = "j"
		if _, err = alice.PlanChanges(ctx, "", "", 0, []operator.Change{login}); !errors.Is(err, operator.ErrInvalid) {
			t.Errorf("another issuer: %v", err)
		}
	})
}

func TestAStepStopsIfItsFormerValueHasChanged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 1)
		op, sign := operator.New(c.OperatorConfig(0)), []api.Verb{api.VerbSign}
		app := newClientChange(nodetest.NewOperator("app"), api.User,
			&operator.Rights{Prefixes: []string{"a"}, Verbs: sign})
		key := api.KeyCreateRequest{Name: "k", Type: "aes-256"}
		followChanges(t, []operator.Change{app, &operator.KeyChange{After: key}}, op)

		app.Before = &operator.Rights{Prefixes: []string{"a"}, Verbs: sign, Limits: []api.Limit{{Keys: "*", Count: 1}}}
		app.After = &operator.Rights{Prefixes: []string{""}, Verbs: sign, Limits: app.Before.Limits}
		key.Type = "ecdsa-p256"
		own := []api.OperatorKey{{Name: c.Operators[0].Name, Public: c.Operators[0].Public().Public}}
		renamed := api.KeyRule{Approvals: 1, Approvers: []api.OperatorKey{{Name: "bob", Public: own[0].Public}}}
		_, err := op.PlanChanges(ctx, "", "", 0, []operator.Change{&operator.RuleChange{Key: "k", After: renamed}})
		if !errors.Is(err, operator.ErrInvalid) {
			t.Errorf("a rule gives an operator another name: %v", err)
		}
		for _, change := range []operator.Change{
			app, &operator.KeyChange{After: key}, &operator.PolicyChange{ApprovalsBefore: 1, ApprovalsAfter: 1},
			&operator.RuleChange{Key: "k", Before: api.KeyRule{Approvals: 2},
				After: api.KeyRule{Approvals: 1, Approvers: own}},
		} {
			p, err := op.PlanChanges(ctx, change.Explain().Text, "", 0, []operator.Change{change})
			must(t, err)
			must(t, op.ApprovePlan(ctx, p))
			err = op.FollowPlan(ctx, p, operator.PlanOptions{})
			if err == nil || !strings.Contains(err.Error(), "changed since") {
				t.Errorf("%s: %v", p.Intention, err)
			}
		}
	})
}

// A cluster that cannot store a client together with its limits must not add the client without them.
func TestALowCommandVersionDropsNoLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		held := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(10) }
		c := nodetest.StartWith(t, 1, nodetest.Options{Configure: held})
		op := operator.New(c.OperatorConfig(0))
		app := newClientChange(nodetest.NewOperator("app"), api.User, &operator.Rights{
			Prefixes: []string{"a"}, Verbs: []api.Verb{api.VerbSign},
			Limits: []api.Limit{{Keys: "a", Count: 1, PerSeconds: 1}},
		})
		p, err := op.PlanChanges(t.Context(), "test", "", 0, []operator.Change{app})
		must(t, err)
		must(t, op.ApprovePlan(t.Context(), p))
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		wantText(t, op.FollowPlan(ctx, p, operator.PlanOptions{}), "command version")
		for added := range c.Leader().View().Clients() {
			t.Errorf("client %s was added", added.Name)
		}
	})
}

// Without its journal, the command makes a new plan, while a ceremony of the former one is still open.
func TestAStepNamesTheCommandsForAnotherPlansCeremony(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), c.OperatorConfig(1)
		followChanges(t, []operator.Change{dualControl(t, alice)}, alice, bob)

		changes := []operator.Change{newClientChange(nodetest.NewOperator("audit"), api.Auditor, &operator.Rights{})}
		var err error
		for range 2 {
			op := operator.New(c.OperatorConfig(0))
			p, planErr := op.PlanChanges(ctx, "test", "", 0, changes)
			must(t, planErr)
			must(t, op.ApprovePlan(ctx, p))
			briefly, stop := context.WithTimeout(ctx, 10*time.Second)
			err = op.FollowPlan(briefly, p, operator.PlanOptions{})
			stop()
		}
		open, listErr := alice.Client().CeremonyList(ctx, api.CeremonyListQuery{Open: true})
		must(t, listErr)
		if len(open.Ceremonies) != 1 {
			t.Fatalf("%d ceremonies are open: %v", len(open.Ceremonies), err)
		}
		for _, command := range []string{"nodectl approve ", "nodectl ceremony deny "} {
			if hint := operator.Hint(err); !strings.Contains(hint, command+open.Ceremonies[0].ID) {
				t.Errorf("%v (%s)", err, hint)
			}
		}
	})
}
