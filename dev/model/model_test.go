package model

import (
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// reshares is a cluster of four nodes. A, B and C hold the sharing in force. A
// reshare goes to the same holders, or to A, B and D. D opens ceremonies: the opener
// matters only if it is removed.
var reshares = Ceremonies{Nodes: 4, Holders: 3, Sharings: 1, HolderSets: []Nodes{NodesOf(0, 1, 2), NodesOf(0, 1, 3)}, Openers: NodesOf(3)}

// as returns a changed copy of a model.
func as(m Ceremonies, change func(*Ceremonies)) *Ceremonies {
	change(&m)
	return &m
}

// size says in which test runs a search is done.
type size int

const (
	small size = iota // always: some ten thousand states
	usual             // in `make test-all`: seconds
	large             // in `make model`: minutes
)

// searches lists the configurations of [Ceremonies] that are searched.
var searches = []struct {
	name  string
	size  size
	model *Ceremonies
}{
	{"a reshare, two machines of five lost, restarts", small, as(reshares, func(m *Ceremonies) { m.Nodes, m.Losses, m.Restarts = 5, 2, true })},
	{"a reshare to all of five, two lost", small, as(reshares, func(m *Ceremonies) {
		m.Nodes, m.Holders, m.Losses, m.HolderSets, m.Openers = 5, 5, 2, []Nodes{First(5)}, NodesOf(4)
	})},
	{"a reshare from three holders to four, two lost", small, as(reshares, func(m *Ceremonies) { m.Losses, m.HolderSets = 2, []Nodes{First(4)} })},
	{"a reshare and drills, two removals", small, as(reshares, func(m *Ceremonies) { m.Drills, m.Removals = true, 2 })},
	{"a reshare, one of five away and one lost, a removal, restarts", usual, as(reshares, func(m *Ceremonies) {
		m.Nodes, m.Absences, m.Losses, m.Removals, m.Restarts = 5, 1, 1, 1, true
	})},
	{"a reshare and provisions, a loss", usual, as(reshares, func(m *Ceremonies) { m.Provisions, m.Losses = true, 1 })},
	{"a reshare and provisions, a removal", usual, as(reshares, func(m *Ceremonies) { m.Provisions, m.Removals = true, 1 })},
	{"a reshare to other holders and provisions, restarts", usual,
		as(reshares, func(m *Ceremonies) { m.Provisions, m.Restarts, m.HolderSets = true, true, m.HolderSets[1:] })},
	{"a reshare, a restore, a loss and a removal", usual, as(reshares, func(m *Ceremonies) { m.Backups, m.Losses, m.Removals = true, 1, 1 })},
	{"a reshare, two damaged files, a loss", usual, as(reshares, func(m *Ceremonies) { m.Damages, m.Losses = 2, 1 })},
	{"a reshare and drills, restarts, a loss", usual, as(reshares, func(m *Ceremonies) { m.Drills, m.Restarts, m.Losses = true, true, 1 })},
	{"a reshare and drills, a loss and a removal", usual, as(reshares, func(m *Ceremonies) { m.Drills, m.Losses, m.Removals = true, 1, 1 })},
	{"a reshare and drills, a holder without a scratch device", usual, as(reshares, func(m *Ceremonies) {
		m.Drills, m.WithoutDevice, m.Losses = true, NodesOf(1), 1
	})},
	{"two reshares, restarts, a loss", usual, as(reshares, func(m *Ceremonies) { m.Sharings, m.Restarts, m.Losses = 2, true, 1 })},
	{"two reshares, two losses, a removal", usual, as(reshares, func(m *Ceremonies) { m.Sharings, m.Losses, m.Removals = 2, 2, 1 })},
	{"the first DKEK and a reshare, restarts, a loss", usual, as(reshares, func(m *Ceremonies) {
		m.Holders, m.Sharings, m.Restarts, m.Losses = 0, 2, true, 1
	})},
	{"two reshares and drills", large, as(reshares, func(m *Ceremonies) { m.Sharings, m.Drills = 2, true })},
	{"two reshares to other holders and provisions", large,
		as(reshares, func(m *Ceremonies) { m.Sharings, m.Provisions, m.HolderSets = 2, true, m.HolderSets[1:] })},
	{"a reshare, drills and provisions, restarts, a loss", large, as(reshares, func(m *Ceremonies) {
		m.Drills, m.Provisions, m.Restarts, m.Losses = true, true, true, 1
	})},
	{"two reshares, two damaged files, a loss", large, as(reshares, func(m *Ceremonies) { m.Sharings, m.Damages, m.Losses = 2, 2, 1 })},
	{"a reshare and drills, one of five away and one lost", large, as(reshares, func(m *Ceremonies) {
		m.Nodes, m.Absences, m.Losses, m.Drills = 5, 1, 1, true
	})},
	{"a reshare, drills and a restore", large, as(reshares, func(m *Ceremonies) { m.Drills, m.Backups = true, true })},
	{"two reshares and a restore", large, as(reshares, func(m *Ceremonies) { m.Sharings, m.Backups = 2, true })},
}

func TestModelOfCeremonies(t *testing.T) { searchAll(t, small) }

func TestModelOfMoreCeremonies(t *testing.T) {
	testtier.Slowest(t)
	searchAll(t, usual)
}

func TestModelOfManyCeremonies(t *testing.T) {
	testtier.Release(t)
	searchAll(t, large)
}

// searchAll does the searches of one size. Large ones take gigabytes each, and so do not run in parallel.
func searchAll(t *testing.T, s size) {
	for _, search := range searches {
		if search.size == s {
			t.Run(search.name, func(t *testing.T) {
				if s != large {
					t.Parallel()
				}
				holds(t, search.model)
			})
		}
	}
}

func TestModelOfALyingLeader(t *testing.T) {
	testtier.Long(t)
	holds(t, &LyingLeader{})
}

func TestModelOfAuthority(t *testing.T) {
	for _, lies := range []bool{false, true} {
		t.Run(fmt.Sprintf("the leader lies: %v", lies), func(t *testing.T) { holds(t, &Authority{Lies: lies}) })
	}
}

// limit bounds the memory of a search: a state takes some 150 bytes.
const limit = 25_000_000

// holds searches all states of a model, and expects no violation.
func holds[S comparable, A fmt.Stringer](t *testing.T, m Model[S, A]) {
	found := Search(m, limit)
	t.Logf("%d states, %d steps", found.States, found.Steps)
	if !found.Complete {
		t.Error("the search stopped at its limit: it has not seen all states")
	}
	for _, v := range found.Broken {
		t.Error(v)
	}
}

// Each rule is needed: without it, a property is violated.
func TestModelWithoutARule(t *testing.T) {
	testtier.Slowest(t)
	ceremonies := func(f Fault, change func(*Ceremonies)) func() []Property {
		return func() []Property { return broken(as(reshares, func(m *Ceremonies) { m.Fault = f; change(m) })) }
	}
	leader := func(f Fault) func() []Property {
		return func() []Property { return broken(&LyingLeader{Fault: f}) }
	}
	authority := func(f Fault) func() []Property {
		return func() []Property { return broken(&Authority{Lies: true, Fault: f}) }
	}
	for name, test := range map[string]struct {
		search func() []Property
		want   Property
	}{
		"CloseUnasked":       {ceremonies(CloseUnchecked, func(m *Ceremonies) { m.Nodes, m.Losses = 5, 2 }), Durable},
		"ForgetAway":         {ceremonies(ForgetAway, func(m *Ceremonies) { m.Nodes, m.Absences, m.Losses = 5, 1, 1 }), NoWorse},
		"KeepCeremonies":     {ceremonies(KeepCeremonies, func(m *Ceremonies) { m.Removals = 1 }), Progress},
		"ForgetDue":          {ceremonies(ForgetDue, func(m *Ceremonies) { m.Drills = true }), Announced},
		"CiteUnended":        {ceremonies(CiteUnended, func(m *Ceremonies) { m.Provisions, m.HolderSets = true, m.HolderSets[:1] }), Provable},
		"TornReports":        {ceremonies(TornReports, func(m *Ceremonies) { m.Sharings = 2 }), Progress},
		"KeepMemory":         {ceremonies(KeepMemory, func(m *Ceremonies) {}), NothingKept},
		"DrillStagedOnly":    {ceremonies(DrillStagedOnly, func(m *Ceremonies) { m.Drills, m.Losses = true, 1 }), DrillPossible},
		"EraseEarly":         {ceremonies(EraseEarly, func(m *Ceremonies) {}), Durable},
		"EraseUnread":        {ceremonies(EraseUnread, func(m *Ceremonies) { m.Damages = 1 }), LastShare},
		"CloseEarly":         {ceremonies(CloseEarly, func(m *Ceremonies) {}), Provable},
		"RemoveFreely":       {ceremonies(RemoveFreely, func(m *Ceremonies) { m.Removals = 2 }), Durable},
		"NeverDue":           {ceremonies(NeverDue, func(m *Ceremonies) { m.Drills = true }), Announced},
		"ReplaceReported":    {leader(ReplaceReported), HonestDurable},
		"ReportWithoutShare": {leader(ReportWithoutShare), HonestDurable},
		"EraseReported":      {leader(EraseReported), HonestDurable},
		"BelieveOneReport":   {leader(TrustOneReport), HonestDurable},
		"BelieveOthers":      {leader(TrustOthers), HonestDurable},
		"CiteEarly":          {authority(CiteEarly), Checkable},
		"CiteTwice":          {authority(CiteTwice), OneSuccessor},
		"BelieveLog":         {authority(TrustLog), TwoApprovals},
		"BelieveReplaced":    {authority(TrustReplaced), NotReplaced},
		"OneApproval":        {authority(OneApproval), TwoApprovals},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if found := test.search(); !slices.Contains(found, test.want) {
				t.Errorf("not violated without this rule: %q; violated: %q", test.want, found)
			}
		})
	}
}

func broken[S comparable, A fmt.Stringer](m Model[S, A]) (properties []Property) {
	for _, v := range Search(m, 100_000).Broken {
		properties = append(properties, v.Property)
	}
	return properties
}

// recorder is a model that records which actions happen in it.
type recorder struct {
	*Ceremonies
	seen map[Action]bool
}

func (r recorder) Next(s State) []Step[State, Action] {
	steps := r.Ceremonies.Next(s)
	for _, step := range steps {
		r.seen[Action{Kind: step.Action.Kind, Cites: step.Action.Cites}] = true
	}
	return steps
}

// A search finds nothing if nothing happens. So every kind of action must happen, and
// a reshare must follow a provision.
func TestModelUsesEveryAction(t *testing.T) {
	seen := map[Action]bool{}
	for _, m := range []*Ceremonies{
		as(reshares, func(m *Ceremonies) { m.Restarts, m.Rotations, m.Absences, m.Losses = true, true, 1, 2 }),
		as(reshares, func(m *Ceremonies) { m.Backups, m.Removals = true, 1 }),
		as(reshares, func(m *Ceremonies) { m.Damages = 1 }),
		as(reshares, func(m *Ceremonies) { m.Provisions, m.HolderSets = true, m.HolderSets[1:] }),
	} {
		if found := Search(recorder{m, seen}, 100_000); !found.Complete || found.Broken != nil {
			t.Error(found)
		}
	}
	wanted := []Action{{Kind: Opens, Cites: true}}
	for kind := range IsLost + 1 {
		wanted = append(wanted, Action{Kind: kind})
	}
	for _, a := range wanted {
		if !seen[a] {
			t.Errorf("this does not happen: %v", a)
		}
	}
}
