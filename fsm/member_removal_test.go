package fsm_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// readyAt is a lab of n nodes with a DKEK whose cluster is at a command version.
func readyAt(t testing.TB, version uint64, n int) *lab {
	t.Helper()
	l := newLab(t)
	first := l.initFirst(fsm.Policy{})
	for v := uint64(2); v <= version; v++ {
		l.self(first, &fsm.VersionRaise{Version: v})
	}
	for _, name := range []string{"node-b", "node-c", "node-d", "node-e"}[:n-1] {
		l.join(name)
	}
	l.createDKEK(n/2 + 1)
	return l
}

// reshareTo opens a reshare to these nodes and approves it.
func (l *lab) reshareTo(t int, people ...person) *fsm.CeremonyRequest {
	l.t.Helper()
	source, _ := l.machine.State().ProvenSharing()
	o := l.open(fsm.CeremonyReshare, people[0])
	o.Plan = l.plan(source, t, people...)
	l.addRecipients(o, people...)
	l.openApproved(o)
	return o
}

func (l *lab) detail(o *fsm.CeremonyRequest) string {
	c, _ := l.machine.State().Ceremony(o.Ceremony)
	return c.Detail
}

// Shares must never come into force when fewer of their holders are left than it takes to
// fill a device. So the removal of a holder ends a reshare, whatever was proven before.
func TestReshareEndsWithItsHolders(t *testing.T) {
	l := ready(t, 3)
	d := l.join("node-d")
	a, b := l.nodes[0], l.nodes[1]
	before, _ := l.machine.State().ProvenSharing()
	o := l.reshareTo(2, a, b, d)
	l.deal(o)
	l.prove(o)
	l.must(l.alice, a, &fsm.MemberRemove{Node: d.id})
	if l.outcome(o) != fsm.OutcomeVoid || !strings.Contains(l.detail(o), d.name) {
		t.Errorf("it ended as %q: %s", l.outcome(o), l.detail(o))
	}
	s, _ := l.machine.State().Sharing(o.Plan.Epoch, o.Plan.Attempt)
	if now, _ := l.machine.State().ProvenSharing(); s.Status != fsm.SharingDropped || now.Ref() != before.Ref() {
		t.Errorf("the new sharing is %s, epoch %d is in force", s.Status, now.Plan.Epoch)
	}
}

// All holders have to prove a staged sharing. So it is dropped when the first of them
// is removed, and a drill of it ends.
func TestStagedSharingEndsWithItsHolders(t *testing.T) {
	l := ready(t, 3)
	a, b, c := l.nodes[0], l.nodes[1], l.nodes[2]
	o := l.reshareOpen(2)
	l.addWithoutDevice(o, a, b, c)
	l.openApproved(o)
	l.deal(o)
	staged, _ := l.machine.State().Sharing(o.Plan.Epoch, 1)
	l.self(a, l.proof(o, staged, a, dkek.ProofQuorums(o.Plan)[0], labKCV))
	l.self(a, l.close(o, a, fsm.OutcomeUnproven))
	drill := l.open(fsm.CeremonyDrill, a)
	drill.Source = staged.Ref()
	l.addRecipients(drill, b)
	l.openApproved(drill)
	l.must(l.alice, a, &fsm.MemberRemove{Node: c.id})
	s, _ := l.machine.State().Sharing(o.Plan.Epoch, 1)
	if s.Status != fsm.SharingDropped || l.outcome(drill) != fsm.OutcomeVoid {
		t.Errorf("the sharing is %s, its drill ended as %q", s.Status, l.outcome(drill))
	}
}

// The removal of a member ends the ceremonies that need it, and no others.
func TestRemovalEndsWhatNeedsTheMember(t *testing.T) {
	for _, test := range []struct {
		name string
		gone func(opener, recipient, holder person) person
		want fsm.Outcome
	}{
		{"the opener", func(opener, _, _ person) person { return opener }, fsm.OutcomeVoid},
		{"the recipient", func(_, recipient, _ person) person { return recipient }, fsm.OutcomeVoid},
		{"one of more holders than it takes", func(_, _, holder person) person { return holder }, fsm.OutcomeOpen},
	} {
		t.Run(test.name, func(t *testing.T) {
			l := ready(t, 5)
			opener, recipient, holder, stays := l.nodes[0], l.nodes[1], l.nodes[2], l.nodes[3]
			source, _ := l.machine.State().ProvenSharing()
			o := l.open(fsm.CeremonyProvision, opener)
			o.Source = source.Ref()
			l.addRecipients(o, recipient)
			l.openApproved(o)
			l.must(l.alice, stays, &fsm.MemberRemove{Node: test.gone(opener, recipient, holder).id})
			if l.outcome(o) != test.want {
				t.Errorf("it is %q: %s", l.outcome(o), l.detail(o))
			}
		})
	}
}

// A dealer is needed only until everything that it deals is recorded. A change of
// operators needs no node.
func TestRemovalOfWhoIsNotNeededAnyMore(t *testing.T) {
	l := ready(t, 4)
	source, _ := l.machine.State().ProvenSharing()
	dealer := l.person(source.Plan.Dealers[0].Node)
	stay := slices.DeleteFunc(slices.Clone(l.nodes), func(p person) bool { return p.id == dealer.id })
	govern := l.open(fsm.CeremonyOperatorChange, dealer)
	govern.Proposal = &fsm.Proposal{Operators: operators(l.alice, l.bob), Approvals: 2}
	l.self(dealer, l.openCommand(govern, dealer))
	o := l.reshareTo(2, stay...)
	l.deal(o)
	l.prove(o)
	l.must(l.alice, stay[0], &fsm.MemberRemove{Node: dealer.id})
	if l.outcome(govern) != fsm.OutcomeOpen {
		t.Errorf("the change of operators ended as %s: %s", l.outcome(govern), l.detail(govern))
	}
	l.self(stay[0], l.close(o, stay[0], fsm.OutcomeSuccess))
}

// The raise to the command version that ends what needs removed members also ends
// what was left open before.
func TestRaiseEndsWhatNeedsRemovedMembers(t *testing.T) {
	l := readyAt(t, 2, 4)
	stay := l.nodes[:3]
	o := l.reshareTo(3, l.nodes...)
	l.deal(o)
	l.must(l.alice, l.nodes[0], &fsm.MemberRemove{Node: l.nodes[3].id})
	if l.outcome(o) != fsm.OutcomeOpen {
		t.Fatalf("at command version 2 it ended as %s", l.outcome(o))
	}
	l.self(stay[0], &fsm.VersionRaise{Version: 3})
	if l.outcome(o) != fsm.OutcomeVoid {
		t.Errorf("at command version 3 it is %q", l.outcome(o))
	}
}

// Shares that went to a node whose process ended make a reshare due. Since command
// version 3, it stays due if the sharing of those shares comes into force afterwards.
func TestReshareStaysDueForSharesInForce(t *testing.T) {
	for _, version := range []uint64{2, 3} {
		l := readyAt(t, version, 3)
		a, b, c := l.nodes[0], l.nodes[1], l.nodes[2]
		o := l.reshareOpen(2)
		l.addWithoutDevice(o, a, b, c)
		l.openApproved(o)
		l.deal(o)
		staged, _ := l.machine.State().Sharing(o.Plan.Epoch, 1)
		quorums := dkek.ProofQuorums(o.Plan)
		l.self(a, l.proof(o, staged, a, quorums[0], labKCV))
		l.self(a, l.close(o, a, fsm.OutcomeUnproven))
		drill := func(p person) *fsm.CeremonyRequest {
			d := l.open(fsm.CeremonyDrill, a)
			d.Source = staged.Ref()
			l.addRecipients(d, p)
			l.openApproved(d)
			return d
		}
		lost := drill(b)
		for _, h := range []person{a, c} {
			l.self(h, &fsm.Release{Ceremony: lost.Ceremony, Holder: h.id, Recipient: b.id, Purpose: fsm.ReleaseGather, KeyHash: l.recipient(lost, b).KeyHash()})
		}
		l.self(b, l.close(lost, b, fsm.OutcomeLost))
		for _, p := range []person{b, c} {
			d := drill(p)
			for _, quorum := range quorums {
				l.self(p, l.proof(d, staged, p, quorum, labKCV))
			}
			l.self(p, l.close(d, p, fsm.OutcomeSuccess))
		}
		now, _ := l.machine.State().Cluster()
		if now.Proven.Hash != staged.Hash {
			t.Fatalf("epoch %d is in force", now.Proven.Epoch)
		}
		if due := strings.Contains(now.ReshareDue, lost.Ceremony.String()); due != (version >= 3) {
			t.Errorf("at command version %d: due %q", version, now.ReshareDue)
		}
		// Another reshare ends that.
		next := l.reshareTo(2, l.nodes...)
		l.deal(next)
		l.prove(next)
		l.self(a, l.close(next, a, fsm.OutcomeSuccess))
		if now, _ := l.machine.State().Cluster(); now.ReshareDue != "" {
			t.Errorf("after a reshare: due %q", now.ReshareDue)
		}
	}
}
