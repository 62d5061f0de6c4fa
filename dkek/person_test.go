package dkek_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
)

var escrowed = [16]byte{1, 2, 3}

// people returns people whose recipients have the right form. Nothing else counts in these tests.
func people(names ...string) []dkek.Person {
	var list []dkek.Person
	for i, name := range names {
		list = append(list, dkek.Person{Name: name, Recipient: "age1" + strings.Repeat("qpzry9x8"[i:i+1], 58)})
	}
	dkek.SortPeople(escrowed, list)
	return list
}

// escrowPlan returns the plan of an escrow, dealt by the sharing's first t holders.
func escrowPlan(s sharing, threshold int, kcv dkek.KCV, list []dkek.Person) *dkek.Plan {
	plan := s.Plan
	plan.Previous, plan.KCV, plan.Threshold = s.Hash(), kcv, threshold
	plan.Dealers, plan.Holders = plan.Holders[:s.Plan.Threshold], nil
	for _, p := range list {
		plan.Holders = append(plan.Holders, p.Holder(escrowed))
	}
	return &plan
}

func TestEscrowPlans(t *testing.T) {
	s := deal(t, firstPlan(3, 2), nil)
	kcv := dkek.KCV{1}
	list := people("alice", "bob", "carol")
	good := escrowPlan(s, 2, kcv, list)
	check(t, good.ValidateEscrowPeople(escrowed, list))
	check(t, good.ValidateEscrowSource(s.Sharing, kcv))
	for name, change := range map[string]func(p *dkek.Plan, list []dkek.Person) (*dkek.Plan, []dkek.Person){
		"of no sharing":       func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Previous = dkek.Hash{}; return p, l },
		"another sharing":     func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Previous[0]++; return p, l },
		"another epoch":       func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Epoch++; return p, l },
		"another attempt":     func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Attempt++; return p, l },
		"another check value": func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.KCV[0]++; return p, l },
		"another cluster":     func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Cluster[0]++; return p, l },
		"another origin":      func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Origin = dkek.Imported; return p, l },
		"too few dealers": func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) {
			p.Dealers = p.Dealers[:1]
			return p, l
		},
		"one person is enough": func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) {
			p.Threshold, p.Origin = 1, dkek.Single
			return p, l
		},
		"more than there are": func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { p.Threshold = 4; return p, l },
		"one person fewer":    func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { return p, l[1:] },
		"another order":       func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { slices.Reverse(l); return p, l },
		"another name":        func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) { l[0].Name = "mallory"; return p, l },
		"another recipient": func(p *dkek.Plan, l []dkek.Person) (*dkek.Plan, []dkek.Person) {
			l[0].Recipient = "age1" + strings.Repeat("m", 58)
			return p, l
		},
		"one name twice": func(_ *dkek.Plan, _ []dkek.Person) (*dkek.Plan, []dkek.Person) {
			l := people("alice", "alice")
			return escrowPlan(s, 2, kcv, l), l
		},
	} {
		plan := *good
		p, l := change(&plan, slices.Clone(list))
		if err := errors.Join(p.ValidateEscrowPeople(escrowed, l), p.ValidateEscrowSource(s.Sharing, kcv)); !errors.Is(err, dkek.ErrInvalidPlan) {
			t.Errorf("%s: %v", name, err)
		}
	}
	two := people("alice", "bob")
	two[1].Recipient = two[0].Recipient
	dkek.SortPeople(escrowed, two)
	if err := escrowPlan(s, 2, kcv, two).ValidateEscrowPeople(escrowed, two); !errors.Is(err, dkek.ErrInvalidPlan) ||
		!strings.Contains(err.Error(), two[0].Name+" and "+two[1].Name+" have the same escrow key") {
		t.Errorf("two names have one key: %v", err)
	}
	if good.Follows(s.Sharing, kcv) == nil {
		t.Error("an escrow passes for a reshare")
	}
}

func TestPersonsAreOthersInAnotherCeremony(t *testing.T) {
	p := people("alice")[0]
	if a, b := p.Holder(escrowed), p.Holder([16]byte{9}); a.Node == b.Node || a.Fingerprint != b.Fingerprint {
		t.Errorf("%v and %v", a, b)
	}
}

// A sub-share from WithSubShare is accepted only for its own holder.
func TestGivenSubShares(t *testing.T) {
	s := deal(t, firstPlan(3, 2), nil)
	list := people("alice", "bob")
	plan := escrowPlan(s, 2, dkek.KCV{1}, list)
	dealt, err := dkek.Deal(plan, id(1), secret.Random(dkek.Size))
	check(t, err)
	public := dealt.Dealing()
	own, other := plan.Holders[0].Node, plan.Holders[1].Node
	given := secret.New(49)
	check(t, dealt.WithSubShare(own, func(p []byte) { given.With(func(q []byte) { copy(q, p) }) }))
	sub, err := dkek.NewSubShare(given, plan, &public, own)
	check(t, err)
	sub.Wipe()
	_, err = dkek.NewSubShare(given, plan, &public, other)
	refused(t, err, dkek.Forged, other, id(1))
	_, err = dkek.NewSubShare(given, plan, &public, id(1))
	refused(t, err, dkek.NotParticipant, id(1), dkek.NodeID{})
	_, err = dkek.NewSubShare(secret.New(48), plan, &public, own)
	refused(t, err, dkek.BadLength, own, id(1))
	refused(t, dealt.WithSubShare(id(1), func([]byte) { t.Error("given to a node") }), dkek.NotParticipant, id(1), dkek.NodeID{})
	dealt.Wipe()
	refused(t, dealt.WithSubShare(own, func([]byte) { t.Error("given after Wipe") }), dkek.Wiped, own, dkek.NodeID{})
}
