package fsm_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// escrow returns a ceremony request by which the first t holders deal to three people, of whom
// any two are enough. One dealer writes the files of alice and bob; a holder that
// does not deal writes carol's.
func (l *lab) escrow() *fsm.CeremonyRequest {
	l.t.Helper()
	o := l.open(fsm.CeremonyEscrow, l.nodes[0])
	proven, _ := l.machine.State().ProvenSharing()
	holders := proven.Plan.Holders
	o.Source = proven.Ref()
	var people []dkek.Person
	for i, name := range []string{"alice", "bob", "carol"} {
		people = append(people, dkek.Person{Name: name, Recipient: "age1" + strings.Repeat("qpz"[i:i+1], 58)})
	}
	dkek.SortPeople(o.Ceremony, people)
	plan := proven.Plan
	plan.Previous, plan.KCV, plan.Threshold = proven.Hash, proven.KCV, 2
	plan.Dealers, plan.Holders = holders[:proven.Plan.Threshold], nil
	o.Escrow = &fsm.Escrow{}
	for _, p := range people {
		writer := holders[0].Node
		if p.Name == "carol" {
			writer = holders[len(holders)-1].Node
		}
		plan.Holders = append(plan.Holders, p.Holder(o.Ceremony))
		o.Escrow.People = append(o.Escrow.People, fsm.EscrowPerson{Name: p.Name, Recipient: p.Recipient, Writer: writer})
	}
	o.Escrow.Plan = plan
	return o
}

func (l *lab) dealsTo(o *fsm.CeremonyRequest, p person) *fsm.DealingRecord {
	return &fsm.DealingRecord{Signed: l.sign(p, fsm.DomainDealing, &fsm.DealingStatement{
		Cluster: cluster, Ceremony: o.Ceremony, PlanHash: o.Escrow.Plan.Hash(), Dealing: dealing(&o.Escrow.Plan, p.id),
	})}
}

func sends(o *fsm.CeremonyRequest, dealer, writer person) *fsm.Release {
	return &fsm.Release{Ceremony: o.Ceremony, Holder: dealer.id, Recipient: writer.id, Purpose: fsm.ReleaseEscrow}
}

func (l *lab) writtenFor(o *fsm.CeremonyRequest, p person, name string, file byte) *fsm.FileWritten {
	return &fsm.FileWritten{Signed: l.sign(p, fsm.DomainFile, &fsm.FileStatement{
		Cluster: cluster, Ceremony: o.Ceremony, Node: p.id, FileHash: dkek.Hash{file}, Person: name,
	})}
}

// All dealers deal, then each releases to each node that writes files. The escrow
// succeeds only when the last person's file is written.
func TestEscrowStepByStep(t *testing.T) {
	l := ready(t, 3)
	o := l.escrow()
	a := l.nodes[0]
	l.self(a, l.openCommand(o, a))
	second := l.escrow()
	p, q := l.person(o.Escrow.Plan.Dealers[0].Node), l.person(o.Escrow.Plan.Dealers[1].Node)
	carol, _ := o.Escrow.Person("carol")
	outside := l.person(carol.Writer)
	row := func() *fsm.Ceremony { row, _ := l.machine.State().Ceremony(o.Ceremony); return row }
	l.refusals([]refusal{
		{"a second escrow", fsm.WrongState, a, a, func() fsm.Body { return l.openCommand(second, a) }},
		{"dealt before its approval", fsm.WrongState, p, p, func() fsm.Body { return l.dealsTo(o, p) }},
	})
	l.approve(o, l.alice)
	forged := func(change func(s *fsm.DealingStatement)) func() fsm.Body {
		return func() fsm.Body {
			s := &fsm.DealingStatement{Cluster: cluster, Ceremony: o.Ceremony, PlanHash: o.Escrow.Plan.Hash(), Dealing: dealing(&o.Escrow.Plan, p.id)}
			change(s)
			return &fsm.DealingRecord{Signed: l.sign(p, fsm.DomainDealing, s)}
		}
	}
	l.refusals([]refusal{
		{"dealt by a holder that is no dealer", fsm.BadRequest, outside, outside, func() fsm.Body { return l.dealsTo(o, outside) }},
		{"dealt in another's name", fsm.NotAllowed, p, p, forged(func(s *fsm.DealingStatement) { s.Dealing.Dealer = q.id })},
		{"dealt for another plan", fsm.Conflict, p, p, forged(func(s *fsm.DealingStatement) { s.PlanHash[0]++ })},
		{"dealt for another cluster", fsm.Conflict, p, p, forged(func(s *fsm.DealingStatement) { s.Cluster[0]++ })},
		{"an x twice", fsm.BadRequest, p, p, forged(func(s *fsm.DealingStatement) { s.Dealing.X[1] = s.Dealing.X[0] })},
		{"closed before anything was dealt", fsm.WrongState, a, a, func() fsm.Body { return l.close(o, a, fsm.OutcomeSuccess) }},
	})
	l.self(q, l.dealsTo(o, q))
	l.self(q, l.dealsTo(o, q)) // a repetition changes nothing
	l.refusals([]refusal{
		{"released before all have dealt", fsm.WrongState, q, q, func() fsm.Body { return sends(o, q, p) }},
		{"dealt otherwise", fsm.Conflict, q, q, func() fsm.Body {
			d := dealing(&o.Escrow.Plan, q.id)
			slices.Reverse(d.X)
			return &fsm.DealingRecord{
				Signed: l.sign(q, fsm.DomainDealing, &fsm.DealingStatement{Cluster: cluster, Ceremony: o.Ceremony, PlanHash: o.Escrow.Plan.Hash(), Dealing: d}),
			}
		}},
	})
	if row().Escrowed(o) != nil {
		t.Error("it is dealt with one dealing")
	}
	l.self(p, l.dealsTo(o, p))
	if s := row().Escrowed(o); s == nil || s.Validate() != nil || s.Plan.Hash() != o.Escrow.Plan.Hash() {
		t.Fatalf("it is not dealt: %+v", s)
	}
	l.refusals([]refusal{
		{"released by no dealer", fsm.NotAllowed, outside, outside, func() fsm.Body { return sends(o, outside, p) }},
		{"released in another's name", fsm.NotAllowed, q, q, func() fsm.Body { return sends(o, p, p) }},
		{"released to a node that writes nothing", fsm.NotAllowed, p, p, func() fsm.Body { return sends(o, p, q) }},
		{"released to a key", fsm.BadRequest, p, p, func() fsm.Body { r := sends(o, p, p); r.KeyHash[0] = 1; return r }},
		{"released for a device", fsm.NotAllowed, p, p, func() fsm.Body { r := sends(o, p, p); r.Purpose = fsm.ReleaseGather; return r }},
		{"released into a file under a password", fsm.NotAllowed, p, p, func() fsm.Body { r := sends(o, p, p); r.Purpose = fsm.ReleaseExport; return r }},
	})
	l.self(p, sends(o, p, p))
	l.self(p, sends(o, p, p))
	l.refused(fsm.WrongState, p, p, l.writtenFor(o, p, "alice", 1)) // one of two dealers
	l.self(q, sends(o, q, p))
	l.refusals([]refusal{
		{"a file of another's person", fsm.NotAllowed, p, p, func() fsm.Body { return l.writtenFor(o, p, "carol", 1) }},
		{"a file of nobody", fsm.NotAllowed, p, p, func() fsm.Body { return l.writtenFor(o, p, "", 1) }},
		{"a file without a hash", fsm.BadRequest, p, p, func() fsm.Body { return l.writtenFor(o, p, "alice", 0) }},
	})
	l.self(p, l.writtenFor(o, p, "alice", 1))
	l.self(p, l.writtenFor(o, p, "alice", 1))
	l.refused(fsm.Exists, p, p, l.writtenFor(o, p, "alice", 2))
	l.self(p, l.writtenFor(o, p, "bob", 1))
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
	l.self(p, sends(o, p, outside))
	l.self(q, sends(o, q, outside))
	l.self(outside, l.writtenFor(o, outside, "carol", 3))
	if r := row(); len(r.Releases) != 4 || len(r.Files) != 3 || r.FileFor("carol") != (dkek.Hash{3}) || r.FileFor("bob") != (dkek.Hash{1}) {
		t.Fatalf("%d releases and %d files", len(r.Releases), len(r.Files))
	}
	l.refused(fsm.WrongState, q, q, l.close(o, q, fsm.OutcomeLost)) // nothing is lost any more
	l.self(a, l.close(o, a, fsm.OutcomeSuccess))
	if c, _ := l.machine.State().Cluster(); c.ReshareDue != "" {
		t.Errorf("a reshare is due: %s", c.ReshareDue)
	}
	l.refused(fsm.WrongState, p, p, sends(o, p, p))
}

func TestEscrowIsCheckedWhole(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	with := func(change func(*fsm.CeremonyRequest)) func() fsm.Body {
		return func() fsm.Body { o := l.escrow(); change(o); return l.openCommand(o, a) }
	}
	stranger := newPerson("stranger")
	l.refusals([]refusal{
		{"no people", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow = nil })},
		{"one person left out", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow.People = o.Escrow.People[1:] })},
		{"one person is enough", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow.Plan.Threshold, o.Escrow.Plan.Origin = 1, dkek.Single })},
		{"another recipient than the plan's", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) {
			o.Escrow.People[0].Recipient = "age1" + strings.Repeat("m", 58)
		})},
		{"no recipient", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow.People[0].Recipient = "alice@example.org" })},
		{"another ceremony's people", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Ceremony[0]++ })},
		{"a writer that is no member", fsm.NotAllowed, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow.People[0].Writer = stranger.id })},
		{"a dealer that is no holder", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) {
			o.Escrow.Plan.Dealers = slices.Clone(o.Escrow.Plan.Dealers)
			o.Escrow.Plan.Dealers[1] = dkek.Holder{Node: dkek.NodeID{0xff, 0xff}, Fingerprint: dkek.Fingerprint{1}}
		})},
		{"a dealer with another key", fsm.NotAllowed, a, a, with(func(o *fsm.CeremonyRequest) {
			o.Escrow.Plan.Dealers = slices.Clone(o.Escrow.Plan.Dealers)
			o.Escrow.Plan.Dealers[1].Fingerprint[0]++
		})},
		{"one dealer", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Escrow.Plan.Dealers = o.Escrow.Plan.Dealers[:1] })},
		{"a recipient", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { l.addRecipients(o, a) })},
		{"a plan", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Plan = l.plan(nil, 2, l.nodes...) })},
		{"a quorum", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Quorum = l.export().Quorum })},
		{"share files", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Files = []int{1} })},
		{"another source than the plan's", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Source.Hash[0]++ })},
		{"another sharing", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.Source.Hash[0]++; o.Escrow.Plan.Previous[0]++ })},
		{"another check value", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.Source.KCV[0]++; o.Escrow.Plan.KCV[0]++ })},
		{"people in an export", fsm.BadRequest, a, a, func() fsm.Body { o := l.export(); o.Escrow = l.escrow().Escrow; return l.openCommand(o, a) }},
		{"a file for a person in an export", fsm.BadRequest, a, a, func() fsm.Body {
			o := l.export()
			l.openApproved(o)
			p := l.person(o.Quorum[0])
			l.self(p, exports(o, p))
			return l.writtenFor(o, p, "alice", 1)
		}},
	})
	l.self(a, l.openCommand(l.escrow(), a))
}

// A dealer that has lost what it dealt may give the escrow up; a node that takes no
// part may not.
func TestDealerGivesAnEscrowUp(t *testing.T) {
	l := ready(t, 7)
	o := l.escrow()
	a := l.nodes[0]
	l.openApproved(o)
	for _, d := range o.Escrow.Plan.Dealers {
		p := l.person(d.Node)
		l.self(p, l.dealsTo(o, p))
	}
	p := l.person(o.Escrow.Plan.Dealers[1].Node)
	l.self(p, sends(o, p, l.person(o.Escrow.People[0].Writer)))
	i := slices.IndexFunc(l.nodes, func(n person) bool {
		return n.id != a.id && o.Escrow.Plan.DealerIndex(n.id) < 0 && !o.Escrow.Writes(n.id)
	})
	l.refused(fsm.NotAllowed, l.nodes[i], l.nodes[i], l.close(o, l.nodes[i], fsm.OutcomeLost))
	l.self(p, l.close(o, p, fsm.OutcomeLost))
	if c, _ := l.machine.State().Cluster(); c.ReshareDue == "" {
		t.Error("no reshare is due, and shares were released")
	}
}

func TestNoEscrowBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.createDKEK(1)
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.escrow(), a))
	l.self(a, &fsm.VersionRaise{Version: 2})
	l.self(a, l.openCommand(l.escrow(), a))
}

// soleEscrow returns the request for an escrow of one person.
func (l *lab) soleEscrow() *fsm.CeremonyRequest {
	o := l.escrow()
	e := o.Escrow
	e.People, e.Plan.Holders = e.People[:1], e.Plan.Holders[:1]
	e.Plan.Threshold, e.Plan.Origin = 1, dkek.Single
	return o
}

func TestAnEscrowOfOnePersonRequiresASoleOperator(t *testing.T) {
	l := ready(t, 3) // two operators, of whom one must approve
	a := l.nodes[0]
	l.refused(fsm.NotAllowed, a, a, l.openCommand(l.soleEscrow(), a))

	l.govern(1, l.alice)
	anyOfThree := l.escrow()
	anyOfThree.Escrow.Plan.Threshold, anyOfThree.Escrow.Plan.Origin = 1, dkek.Single
	l.refused(fsm.BadRequest, a, a, l.openCommand(anyOfThree, a))
	o := l.soleEscrow()
	l.self(a, l.openCommand(o, a))

	l.govern(1, l.alice, l.bob)
	if l.row(o).Outcome == fsm.OutcomeOpen {
		t.Error("the escrow is still open after a second operator has joined")
	}
}

func TestAnEscrowOfOnePersonRequiresItsCommandVersion(t *testing.T) {
	l := readyAt(t, fsm.SoleEscrowSince-1, 3)
	a := l.nodes[0]
	l.govern(1, l.alice)
	// The refusal is part of the state, so it must be that of release 0.7.0.
	const want = "dkek: escrow plan: invalid plan: threshold 1 would give one person the whole DKEK: it must be at least 2"
	if err := l.apply(l.as(a, a, l.openCommand(l.soleEscrow(), a))).Err; err == nil || err.Message != want {
		t.Errorf("got %v, want %q", err, want)
	}
}

// eitherEscrow returns the request for an escrow that either of two people can open.
func (l *lab) eitherEscrow() *fsm.CeremonyRequest {
	o := l.escrow()
	e := o.Escrow
	e.People, e.Plan.Holders = e.People[:2], e.Plan.Holders[:2]
	e.Plan.Threshold, e.Plan.Origin = 1, dkek.Single
	return o
}

func TestAnEscrowForEitherOfTwoRequiresASingleApproval(t *testing.T) {
	l := ready(t, 3) // two operators, of whom one must approve
	a := l.nodes[0]
	l.self(a, l.openCommand(l.eitherEscrow(), a))

	l.govern(2, l.alice, l.bob)
	l.refused(fsm.NotAllowed, a, a, l.openCommand(l.eitherEscrow(), a))
}

func TestAnEscrowForEitherOfTwoRequiresItsCommandVersion(t *testing.T) {
	l := readyAt(t, fsm.EitherEscrowSince-1, 3)
	a := l.nodes[0]
	// The refusal is part of the state, so it must be that of release 0.8.0.
	const want = "dkek: escrow plan: invalid plan: threshold 1 would give one person the whole DKEK: it must be at least 2"
	if err := l.apply(l.as(a, a, l.openCommand(l.eitherEscrow(), a))).Err; err == nil || err.Message != want {
		t.Errorf("got %v, want %q", err, want)
	}
}
