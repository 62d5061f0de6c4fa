package fsm_test

import (
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) remembers(o *fsm.CeremonyRequest) bool { return l.row(o) != nil }

func TestUsesPushOutNoOtherCeremony(t *testing.T) {
	testtier.Long(t)
	l := ruled(t)
	a := l.nodes[0]
	denied := l.signedBy(l.drill())
	l.must(l.alice, a, l.denial(denied, l.alice))
	l.now += 2 * time.Hour.Milliseconds()
	for range fsm.MaxRetainedCeremonies + 1 {
		l.self(a, l.close(l.signedBy(l.useOf("k", fsm.ActionSign, 1, nil)), a, fsm.OutcomeFailed))
	}
	count := 0
	for range l.machine.State().Ceremonies() {
		count++
	}
	if !l.remembers(denied) || count > fsm.MaxRetainedCeremonies {
		t.Errorf("%d ceremonies, the drill among them: %v", count, l.remembers(denied))
	}
}

func TestTheCeremonyOfTheSharingInForceStays(t *testing.T) {
	testtier.Long(t)
	l := ready(t, 2)
	a := l.nodes[0]
	l.now += 2 * time.Hour.Milliseconds()
	var first *fsm.CeremonyRequest
	for i := range fsm.MaxRetainedCeremonies + 1 {
		o := l.signedBy(l.drill(), l.alice)
		l.self(a, l.close(o, a, fsm.OutcomeFailed))
		if l.now += 2 * time.Hour.Milliseconds(); i == 0 {
			first = o
		}
	}
	proven, _ := l.machine.State().ProvenSharing()
	if _, ok := l.machine.State().Ceremony(proven.Ceremony); !ok || l.remembers(first) {
		t.Errorf("the create is remembered: %v; the first drill: %v", ok, l.remembers(first))
	}
}

func TestASharingStaysUntilItsSharesAreErased(t *testing.T) {
	l := ready(t, 2)
	a := l.nodes[0]
	reshare := func() *fsm.CeremonyRequest {
		proven, _ := l.machine.State().ProvenSharing()
		o := l.open(fsm.CeremonyReshare, a)
		o.Plan = l.plan(proven, 2, l.nodes...)
		l.addRecipients(o, l.nodes...)
		return l.signedBy(o)
	}
	for range 2 { // the test is about epoch 2, since the first sharing of a DKEK is never evicted
		o := reshare()
		l.approve(o, l.alice)
		l.deal(o)
		l.prove(o)
		l.self(a, l.close(o, a, fsm.OutcomeSuccess))
	}
	for range fsm.MaxRetainedSharings {
		l.self(a, l.close(reshare(), a, fsm.OutcomeFailed))
	}
	if _, ok := l.machine.State().Sharing(2, 1); !ok {
		t.Fatal("a sharing is forgotten whose shares are not erased")
	}
	for _, p := range l.nodes {
		l.self(p, &fsm.OldShareErased{Node: p.id, Epoch: 2, Attempt: 1})
	}
	l.self(a, l.close(reshare(), a, fsm.OutcomeFailed))
	if _, ok := l.machine.State().Sharing(2, 1); ok {
		t.Error("it stays after that")
	}
}

func TestSuccessfulResharesEvictOldSharings(t *testing.T) {
	testtier.Long(t)
	const reshares = fsm.MaxRetainedSharings + 5
	for version, wantRows := range map[uint64]int{12: reshares + 3, 13: fsm.MaxRetainedSharings + 2} {
		l, _ := labAtVersion(t, version)
		b := l.join("node-b")
		l.createDKEK(2)
		l.createKey("k")
		l.rekeyToDrop()
		l.reshareWith(retiring)
		for range reshares {
			for s := range l.machine.State().Sharings() {
				if s.Status != fsm.SharingSuperseded || len(s.Erased) > 0 {
					continue
				}
				for _, p := range l.nodes {
					l.self(p, &fsm.OldShareErased{Node: p.id, Epoch: s.Plan.Epoch, Attempt: s.Plan.Attempt})
				}
			}
			l.reshareWith(func(*fsm.CeremonyRequest, *fsm.SharingRow) {})
		}

		rows := slices.Collect(l.machine.State().Sharings())
		if len(rows) != wantRows {
			t.Errorf("version %d: %d sharings, want %d", version, len(rows), wantRows)
		}
		if rows[0].Plan.Epoch != 1 || !rows[1].Plan.IsRekey() {
			t.Errorf("version %d: the first sharing of a DKEK was evicted", version)
		}

		// A device with the retired DKEK is still recorded when it leaves.
		l.filled(b, "card")
		l.filled(b, "next")
		if !slices.ContainsFunc(slices.Collect(l.machine.State().FormerDevices()), func(d *fsm.FormerDevice) bool {
			return d.Serial == "card"
		}) {
			t.Errorf("version %d: a device with the retired DKEK left unrecorded", version)
		}
	}
}

// A rebuild learns only from the backup who has a share of the DKEK.
func TestEscrowsOfTheCurrentDKEKAreRetained(t *testing.T) {
	testtier.Long(t)
	for version, want := range map[uint64]int{12: 0, 13: 1} {
		l := readyAt(t, version, 3)
		node, escrow := l.nodes[0], l.signedBy(l.escrow(), l.alice)
		dealer := l.person(escrow.Escrow.Plan.Dealers[0].Node)
		l.self(dealer, l.dealsTo(escrow, dealer))
		l.self(node, l.close(escrow, node, fsm.OutcomeFailed))
		for range fsm.MaxRetainedCeremonies + 1 {
			l.now += 2 * time.Hour.Milliseconds()
			l.self(node, l.close(l.signedBy(l.drill(), l.alice), node, fsm.OutcomeFailed))
		}
		if got := len(l.machine.State().DKEKFiles()); got != want {
			t.Errorf("command version %d retains %d escrows, want %d", version, got, want)
		}
	}
}
