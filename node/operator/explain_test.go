package operator_test

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// fillValue sets all exported values below v, and gives each list one item.
func fillValue(v reflect.Value) {
	switch kind := v.Kind(); {
	case v.Type() == reflect.TypeFor[time.Time]() && v.CanSet():
		v.Set(reflect.ValueOf(time.Unix(1, 0)))
	case kind == reflect.Struct:
		for _, field := range v.Fields() {
			fillValue(field)
		}
	case !v.CanSet():
	case kind == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillValue(v.Elem())
	case kind == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillValue(v.Index(0))
	case kind == reflect.Array:
		fillValue(v.Index(0))
	case kind == reflect.Map:
		item := reflect.New(v.Type().Elem()).Elem()
		fillValue(item)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf("x"), item)
	case v.Type() == reflect.TypeFor[api.Verb]():
		v.SetString(string(api.VerbSign))
	case kind == reflect.String:
		v.SetString("x")
	case kind == reflect.Bool:
		v.SetBool(true)
	case kind == reflect.Int64:
		v.SetInt(3600_000)
	case v.CanInt():
		v.SetInt(1)
	default:
		v.SetUint(2)
	}
}

// shownFields says of each field whether another value changes the review of some sample.
type shownFields map[string]bool

func (s shownFields) try(v reflect.Value, name string, review func() string) {
	before := review()
	alterEachValue(v, name, func(path string) {
		defer func() { s[path] = recover() != nil || s[path] }() // the review reads a part that is now missing
		s[path] = s[path] || review() != before
	})
}

// check compares with the fields that need not be shown, which are listed by the reason.
func (s shownFields) check(t *testing.T, excused map[string]string) {
	for _, paths := range excused {
		for path := range strings.FieldsSeq(paths) {
			if shown, exists := s[path]; shown || !exists {
				t.Errorf("%s needs no excuse", path)
			}
			s[path] = true
		}
	}
	if maps.DeleteFunc(s, func(_ string, shown bool) bool { return shown }); len(s) > 0 {
		t.Errorf("signed, but in no review: %s", slices.Sorted(maps.Keys(s)))
	}
}

func TestTheReviewOfACeremonyShowsEverySignedField(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		op, shown := operator.New(nodetest.Start(t, 1).OperatorConfig(0)), shownFields{}
		try := func(kind fsm.CeremonyKind, adjust func(*fsm.CeremonyRequest)) {
			var signed struct {
				fsm.CeremonyRequest
				To fsm.RecipientStatement
			}
			fillValue(reflect.ValueOf(&signed).Elem())
			signed.Kind = kind
			adjust(&signed.CeremonyRequest)
			review := func() string { return op.ShownOfOpen(t.Context(), &signed.CeremonyRequest, &signed.To) }
			for field, value := range reflect.ValueOf(&signed.CeremonyRequest).Elem().Fields() {
				shown.try(value, field.Name, review)
			}
			shown.try(reflect.ValueOf(&signed.To).Elem(), "To", review)
		}
		for _, kind := range fsm.CeremonyKinds() {
			try(kind, func(*fsm.CeremonyRequest) {})
		}
		try(fsm.CeremonyDrill, func(o *fsm.CeremonyRequest) { o.Rewrap, o.Plan, o.Files = nil, nil, nil })
		try(fsm.CeremonyReshare, func(o *fsm.CeremonyRequest) { o.Plan.Previous = dkek.Hash{} })
		for _, adjust := range []func(*fsm.KeyUse){
			func(u *fsm.KeyUse) { u.Action, u.Ranges = fsm.ActionSign, "" },
			func(u *fsm.KeyUse) { u.Action, u.Ranges, u.Input, u.N = fsm.ActionSign, "", nil, 0 },
		} {
			try(fsm.CeremonyKeyUse, func(o *fsm.CeremonyRequest) { adjust(o.Use) })
			try(fsm.CeremonyPermit, func(o *fsm.CeremonyRequest) { adjust(o.Permit.Delete) })
		}
		for _, adjust := range []func(*fsm.Permit){
			func(p *fsm.Permit) { p.Client.Auth = fsm.AuthLogin },
			func(p *fsm.Permit) { p.Client.ValidFor, p.Before.ValidFor = 0, 0 },
			func(p *fsm.Permit) { p.Client = nil },
			func(p *fsm.Permit) { p.Client, p.Token = nil, nil },
			func(p *fsm.Permit) { p.Client, p.Token, p.Remove = nil, nil, nil },
			func(p *fsm.Permit) {
				p.Client, p.Token, p.Remove, p.Import, p.Rotate, p.Device.Act = nil, nil, nil, nil, nil, fsm.ActDelete
			},
			func(p *fsm.Permit) { p.Client, p.Token, p.Remove, p.Import = nil, nil, nil, nil },
		} {
			try(fsm.CeremonyPermit, func(o *fsm.CeremonyRequest) { o.Permit.Delete = nil; adjust(o.Permit) })
		}
		shown.check(t, map[string]string{
			"compared with the cluster file": `Format Cluster Incarnation Govern.Digest Govern.Number Opener.Fingerprint`,
			"the state accepts only what belongs to the key that is shown": `Export.Blob Export.Key KeyPolicy.Key Use.Key
				Permit.Delete.Key Rule.Hash Rule.Number`,
			"follows from the sharing, nodes and people that are shown": `Source.Attempt Source.Hash Rewrap.Former.Attempt
				Rewrap.Former.Hash Plan.Attempt Plan.Cluster Plan.Dealers.Fingerprint Plan.Former.Attempt
				Plan.Former.Epoch Plan.Former.Hash Plan.Former.KCV Plan.Former.Retired Escrow.Plan.Attempt
				Escrow.Plan.Cluster Escrow.Plan.Epoch Escrow.Plan.Former Escrow.Plan.Former.Attempt
				Escrow.Plan.Former.Epoch Escrow.Plan.Former.Hash Escrow.Plan.Former.KCV Escrow.Plan.Former.Retired
				Escrow.Plan.Holders Escrow.Plan.Holders.Fingerprint Escrow.Plan.Holders.Node Escrow.Plan.KCV
				Escrow.Plan.Origin Escrow.Plan.Previous`,
			"signed by the recipient, whose key is shown": `Recipients Recipients.Signature Recipients.Statement To.Attempt
				To.Ceremony To.Certificate To.Cluster To.Epoch To.Incarnation To.Key.Bytes To.Key.Suite.AEAD
				To.Key.Suite.KDF To.Key.Suite.KEM To.Public`,
			"only in a ceremony that needs no approval":     `Cites Cites.Ceremony Cites.Hash Import.Alone`,
			"cannot change, and is shown for Permit.Client": `Permit.Before.Auth`,
		})
	})
}

// The console and nodectl approve omit the routine lines of these requests, and show the digest of the input apart.
func TestRoutineLinesHideNoTermOfASignatureOrAClient(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		op, shown := operator.New(nodetest.Start(t, 1).OperatorConfig(0)), shownFields{}
		try := func(name string, terms any, o *fsm.CeremonyRequest) {
			shown.try(reflect.ValueOf(terms).Elem(), name, func() string {
				lines, err := op.LinesOfOpen(t.Context(), o)
				must(t, err)
				return fmt.Sprint(slices.DeleteFunc(lines, func(l operator.Line) bool { return l.Code == operator.LineRoutine }))
			})
		}
		var use fsm.KeyUse
		var client fsm.ClientPermissions
		fillValue(reflect.ValueOf(&use).Elem())
		fillValue(reflect.ValueOf(&client).Elem())
		use.Action, use.Ranges = fsm.ActionSign, ""
		try("Use", &use, &fsm.CeremonyRequest{Kind: fsm.CeremonyKeyUse, Use: &use})
		use.Input = nil
		try("Use", &use, &fsm.CeremonyRequest{Kind: fsm.CeremonyKeyUse, Use: &use})
		permit := &fsm.CeremonyRequest{Kind: fsm.CeremonyPermit, Permit: &fsm.Permit{Client: &client}}
		client.Auth = fsm.AuthLogin
		try("Client", &client, permit)
		client.ValidFor = 0
		try("Client", &client, permit)
		shown.check(t, map[string]string{
			"the state accepts only what belongs to the key that is shown": `Use.Key Use.Material`,
			"shown with the input": `Use.Input.Digest`,
			"only in a deletion":   `Use.After Use.Newest`,
		})
	})
}

func TestTheReviewOfAPlanShowsEverySignedField(t *testing.T) {
	t.Parallel()
	shown := shownFields{}
	for kind, s := range operator.EmptySteps() {
		fillValue(s.Elem())
		try := func() { shown.try(s.Elem(), kind, func() string { return operator.ShownOfStep(s) }) }
		field := s.Elem().FieldByName
		if former := field("Former"); former.Kind() == reflect.String {
			former.SetString(dkek.KCV{1}.String())
		}
		switch kind {
		case "adopt":
			try()
			s.Interface().(*plan.Adopt).Objects[0].Name = ""
		case "rewrap":
			field("Checker").SetString("y")
		case "escrow":
			var people []api.EscrowPerson
			for _, name := range []string{"a", "b"} {
				key, err := testage.GenerateIdentity()
				must(t, err)
				people = append(people, api.EscrowPerson{Name: name, Recipient: key.Recipient().String()})
			}
			field("People").Set(reflect.ValueOf(people))
			field("Threshold").SetInt(2)
		case "client":
			c := s.Interface().(*plan.ClientChange)
			c.Auth, c.Role, c.Public, c.Before.Prefixes = api.AuthLogin, api.User, nil, []string{"y"}
			c.Fingerprint = (*fsm.LoginBinding)(c.Login).Fingerprint().String()
			c.Before.Login, c.After.Login.JWKSURL = nil, "y"
		case "key":
			c := s.Interface().(*plan.KeyChange)
			c.After.Copies, c.After.RotateEverySeconds = 3, 1
			try()
			c.Before = nil
		}
		try()
	}
	shown.check(t, map[string]string{
		"shown as the order of several steps": `client.Sequence.Round key.Sequence.Round policy.Sequence.Round
			rule.Sequence.Round`,
		"only explains why an approver has another state": `restore.Heads.AuditHash restore.Heads.AuditSeq`,
		"only in stored plans, which nobody can approve": `import.Backup import.Digest import.Records
			import.Records.Clients import.Records.Destroyed import.Records.Devices import.Records.Digest
			import.Records.Files import.Records.Keys import.Unsigned`,
		"only identifies a repeated request": `restore.BaseMembers restore.Reinstate restore.Stolen`,
		"verified details of a rule that is in force": `key.Rule.Approvers.Public key.Rule.Clients key.Rule.Number
			rule.Before.Clients rule.Before.Number`,
		"part of a type of the API, and without effect": `client.After.Limits.Used client.Before.Limits.Used
			init.Policy.DualControl init.Policy.Rebuilding init.Policy.RequireAudit policy.Before.Rebuilding
			escrow.People.Node key.Rule.Approvers.Fingerprint key.Rule.Ended key.Rule.Former key.Rule.Key
			key.Rule.NotPinned key.Rule.Pinned rule.After.Approvers.Fingerprint rule.After.Ended rule.After.Former
			rule.After.Key rule.After.NotPinned rule.After.Number rule.After.Pinned rule.Before.Approvers.Fingerprint
			rule.Before.Ended rule.Before.Former rule.Before.Key rule.Before.NotPinned rule.Before.Pinned`,
	})
}

func TestAnApproverVerifiesFormerValues(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 2, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), operator.New(c.OperatorConfig(1))
		ruleOf := func(name string, key *nodetest.Operator, excludes bool) api.KeyRule {
			approvers := []api.OperatorKey{{Name: name, Public: key.Public().Public}}
			return api.KeyRule{Approvals: 1, Approvers: approvers, ExcludesAsker: excludes}
		}
		name, key := c.Operators[1].Name, api.KeyCreateRequest{Name: "k", Type: "aes-256", Copies: 1}
		rule, weaker := ruleOf(name, c.Operators[1], true), ruleOf(name, c.Operators[1], false)
		followChanges(t, []operator.Change{&operator.KeyChange{After: key}, &operator.RuleChange{Key: "k", After: rule}},
			alice, c.OperatorConfig(1))
		policy, err := alice.Client().PolicyShow(ctx)
		must(t, err)
		copies := func(before int, rule api.KeyRule) operator.Change {
			change := &operator.KeyChange{Before: new(key), After: key, Rule: rule}
			change.Before.Copies, change.After.Copies = before, 2
			return change
		}
		fewerApprovals := func(before api.Policy) operator.Change {
			return &operator.PolicyChange{Before: before, After: policy, ApprovalsBefore: 2, ApprovalsAfter: 1}
		}
		for what, change := range map[string]operator.Change{
			"true rule":              &operator.RuleChange{Key: "k", Before: rule},
			"exclude-asker":          &operator.RuleChange{Key: "k", Before: weaker},
			"an approver's name":     &operator.RuleChange{Key: "k", Before: ruleOf("eve", c.Operators[1], true)},
			"an approver's key":      &operator.RuleChange{Key: "k", Before: ruleOf(name, c.Operators[0], true)},
			"true copies":            copies(1, rule),
			"true, as in the policy": copies(0, rule),
			"copies":                 copies(3, rule),
			"the rule of a key":      copies(1, weaker),
			"true policy":            fewerApprovals(policy),
			"policy":                 fewerApprovals(api.Policy{Copies: 3}),
		} {
			p, err := alice.PlanChanges(ctx, what, "", 0, []operator.Change{change})
			must(t, err)
			must(t, alice.ApprovePlan(ctx, p))
			var opened api.Ceremony // outside the author's gate
			switch terms := p.TermsOfStep(1); change.(type) {
			case *operator.RuleChange:
				opened, err = alice.SetKeyRule(ctx, api.KeyRuleRequest{Key: "k", CeremonyTerms: terms})
			case *operator.KeyChange:
				opened, err = alice.SetKeyPolicy(ctx, api.KeySetRequest{Key: "k", Copies: new(2), CeremonyTerms: terms})
			default:
				opened, err = alice.Govern(ctx, api.GovernRequest{Number: 1, Approvals: 1, CeremonyTerms: terms})
			}
			must(t, err)
			must(t, bob.ApprovePlan(ctx, p))
			if err := bob.Admit(ctx, p, opened); (err == nil) != strings.HasPrefix(what, "true") {
				t.Errorf("%s: %v", what, err)
			}
			must(t, bob.CancelPlan(ctx, p, ""))
		}
	})
}

func TestTheLinesOfAReviewHaveCodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		op := operator.New(nodetest.Start(t, 1).OperatorConfig(0))
		check := func(kind fsm.CeremonyKind, label string, want operator.LineCode, adjust func(*fsm.CeremonyRequest)) {
			var o fsm.CeremonyRequest
			fillValue(reflect.ValueOf(&o).Elem())
			o.Kind, o.Use.Action, o.Use.Ranges = kind, fsm.ActionSign, ""
			adjust(&o)
			lines, err := op.LinesOfOpen(t.Context(), &o)
			if !slices.ContainsFunc(lines, func(l operator.Line) bool { return l.Label == label && l.Code == want }) {
				t.Errorf("%s: no line %q with the code %q: %v", kind, label, want, err)
			}
			for _, l := range lines {
				if strings.Contains(l.Text, "YOUR CLUSTER FILE") != (l.Code == operator.LineUnknownKey) {
					t.Errorf("%s: %+v", kind, l)
				}
			}
		}
		for _, kind := range fsm.CeremonyKinds() {
			check(kind, "reason", operator.LineQuote, func(*fsm.CeremonyRequest) {})
		}
		check(fsm.CeremonyKeyPolicy, "removed", operator.LineUnknownKey,
			func(o *fsm.CeremonyRequest) { o.KeyPolicy.After.Clients = []dkek.Fingerprint{{99}} })
		check(fsm.CeremonyKeyUse, "permits", operator.LineRoutine, func(*fsm.CeremonyRequest) {})
		check(fsm.CeremonyKeyUse, "permits", "", func(o *fsm.CeremonyRequest) { o.Use.Input = nil })
		check(fsm.CeremonyPermit, "key", "", func(o *fsm.CeremonyRequest) { o.Use = nil })
		check(fsm.CeremonyPermit, "fingerprint", "", func(o *fsm.CeremonyRequest) { o.Use, o.Permit.Delete = nil, nil })
		check(fsm.CeremonyCreate, "kind", "", func(*fsm.CeremonyRequest) {})
		check(fsm.CeremonyCreate, "kind", operator.LineRoutine, func(o *fsm.CeremonyRequest) { o.Files = nil })
	})
}
