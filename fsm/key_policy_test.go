package fsm_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) keyPolicyChange(name string, after fsm.KeyPolicy) *fsm.CeremonyRequest {
	key, _ := l.machine.State().Key(name)
	o := l.aboutKey(fsm.CeremonyKeyPolicy, name)
	o.KeyPolicy = &fsm.KeyPolicyChange{Key: key.ID, Name: name, Before: key.Policy, After: after}
	return o
}

func onlyFor(p person) fsm.KeyPolicy {
	return fsm.KeyPolicy{Clients: []dkek.Fingerprint{p.fingerprint()}}
}

func (l *lab) wantKeyPolicy(want fsm.KeyPolicy) {
	l.t.Helper()
	if key, _ := l.machine.State().Key("k"); !key.Policy.Equal(want) {
		l.t.Fatalf("k has the policy %+v, want %+v", key.Policy, want)
	}
}

func TestAKeyPolicyNeedsOperatorsAndApprovers(t *testing.T) {
	for name, setUp := range map[string]func(*testing.T) *lab{
		"two operators": underDualControl,
		"two approvers": ruled,
		"two operators, of whom one is enough for the rule": func(t *testing.T) *lab {
			l := underDualControl(t)
			l.signedBy(l.ruleChange("k", 1, l.alice), l.alice, l.bob)
			return l
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := setUp(t)
			a, o := l.nodes[0], l.signedBy(l.keyPolicyChange("k", onlyFor(l.bob)), l.alice)
			l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
			l.wantKeyPolicy(fsm.KeyPolicy{})
			l.approve(o, l.bob)
			l.wantKeyPolicy(onlyFor(l.bob))
		})
	}
}

func TestKeyPolicyChangesThatAreRefused(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	with := func(change func(*fsm.CeremonyRequest)) func() fsm.Body {
		return func() fsm.Body {
			o := l.keyPolicyChange("k", onlyFor(l.bob))
			change(o)
			return l.openCommand(o, a)
		}
	}
	l.refusals([]refusal{
		{"as if the key had no rule", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.Rule = nil })},
		{"from another policy", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.KeyPolicy.Before.Copies = 2 })},
		{"of another key", fsm.NotFound, a, a, with(func(o *fsm.CeremonyRequest) { o.KeyPolicy.Key[0]++ })},
		{"that changes nothing", fsm.Exists, a, a, with(func(o *fsm.CeremonyRequest) { o.KeyPolicy.After = fsm.KeyPolicy{} })},
		{"too many copies", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.KeyPolicy.After.Copies = fsm.MaxVoters + 1 })},
		{"without terms", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.KeyPolicy, o.Rule = nil, nil })},
	})
	l = readyAt(t, fsm.KeyPolicyChangeSince-1, 1)
	l.createKey("k")
	l.refused(fsm.BadRequest, a, a, with(func(*fsm.CeremonyRequest) {})())
}

func TestAKeyPolicyChangeCountsOnce(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	rival := l.signedBy(l.keyPolicyChange("k", fsm.KeyPolicy{Copies: 2}), l.alice)
	use := l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil), l.alice, l.bob)
	first := l.signedBy(l.keyPolicyChange("k", onlyFor(l.bob)), l.alice, l.bob)
	if l.row(rival).Outcome != fsm.OutcomeVoid || l.row(use).Outcome != fsm.OutcomeVoid {
		t.Errorf("another change is %q, and the request of a former client %q", l.row(rival).Outcome, l.row(use).Outcome)
	}
	l.signedBy(l.keyPolicyChange("k", fsm.KeyPolicy{}), l.alice, l.bob)
	l.refused(fsm.Exists, a, a, l.openCommand(first, a))
	l.refused(fsm.WrongState, l.bob, a, &fsm.CeremonyApprove{Ceremony: first.Ceremony, Approval: l.approval(first, l.bob, fsm.DomainApproval)})
	l.wantKeyPolicy(fsm.KeyPolicy{})
}

func TestListsAndCensusFollowAKeyPolicy(t *testing.T) {
	l := ready(t, 1)
	named := []dkek.Fingerprint{{1}, {2}, {3}}
	for i, name := range []string{"j", "k"} {
		l.createKey(name)
		l.signedBy(l.keyPolicyChange(name, onlyFor(l.bob)), l.alice)
		l.signedBy(l.keyPolicyChange(name, fsm.KeyPolicy{Copies: 2, Clients: named[i : i+2]}), l.alice)
	}
	view := l.machine.State()
	if got, keys := view.NamedClients(), slices.Collect(view.KeysNaming(named[1], "", "j")); !slices.Equal(got, named) || len(keys) != 1 {
		t.Errorf("keys name %v, and %d keys after j the second", got, len(keys))
	}
	if got := view.AbsentClients(append(named, l.bob.fingerprint(), l.nodes[0].fingerprint())); !slices.Equal(got, named) {
		t.Errorf("absent: %v", got)
	}
	for class := range view.Census() {
		if class.Copies != 2 {
			t.Errorf("the census has %+v", class)
		}
	}
}

func TestKeyPolicyEdits(t *testing.T) {
	type list = []dkek.Fingerprint
	for name, c := range map[string]struct {
		before, after list
		edit          fsm.KeyPolicyEdit
		refusal       error
	}{
		"replace":            {list{{1}}, list{{2}, {3}}, fsm.KeyPolicyEdit{Clients: list{{3}, {2}, {3}}}, nil},
		"add and remove":     {list{{1}, {3}}, list{{2}, {3}}, fsm.KeyPolicyEdit{AddClients: list{{2}}, RemoveClients: list{{1}}}, nil},
		"any client":         {list{{1}}, nil, fsm.KeyPolicyEdit{AnyClient: true}, nil},
		"remove the last":    {list{{1}}, nil, fsm.KeyPolicyEdit{RemoveClients: list{{1}}}, fsm.BadRequest},
		"add the first":      {nil, nil, fsm.KeyPolicyEdit{AddClients: list{{1}}}, fsm.BadRequest},
		"remove a stranger":  {list{{1}}, nil, fsm.KeyPolicyEdit{RemoveClients: list{{2}}}, fsm.NotFound},
		"any client and one": {list{{1}}, nil, fsm.KeyPolicyEdit{AnyClient: true, Clients: list{{2}}}, fsm.BadRequest},
	} {
		got, err := c.edit.Apply(fsm.KeyPolicy{Copies: 2, Clients: c.before})
		if !errors.Is(err, c.refusal) || err == nil && !got.Equal(fsm.KeyPolicy{Copies: 2, Clients: c.after}) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}
