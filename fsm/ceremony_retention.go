package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// keepsRareRows is the first command version in which frequent ceremonies and sharings do not push
// out those that something relies on.
const keepsRareRows = 7

// class groups ceremonies by who can make many of them.
type class int

const (
	classUse        class = iota // any client of a key with a rule, or under dual control
	classUnapproved              // any operator or member
	classApproved                // k operators
	classes
)

// leastOfAClass is how many ceremonies of a class stay, however many the other classes have.
const leastOfAClass = MaxCeremonies / int(classes)

func (c *Ceremony) class() class {
	if classify := c.Kind.row().class; classify != nil {
		return classify(c)
	}
	return c.classByApproval()
}

func (c *Ceremony) classByApproval() class {
	if c.Approved == 0 {
		return classUnapproved
	}
	return classApproved
}

// changeClass is the class of a change under dual control, for which clients can ask too.
func (c *Ceremony) changeClass() class {
	if c.Approved == 0 {
		return classUse
	}
	return classApproved
}

// importClass is the class of a key import, which may count as approved without any signature.
func (c *Ceremony) importClass() class {
	if len(c.Approvals) == 0 {
		return classUnapproved
	}
	return c.classByApproval()
}

// forgetCeremonies removes the oldest ceremonies above [MaxCeremonies] that may go.
func (t *txn) forgetCeremonies() {
	if t.count(TableCeremonies) <= MaxCeremonies {
		return
	}
	if t.version() < keepsRareRows {
		t.trim(TableCeremonies, bySecond, MaxCeremonies, func(r row) bool { return r.(*Ceremony).forgettable(t.now) })
		return
	}
	var count [classes]int
	for c := range t.Ceremonies() {
		count[c.class()]++
	}
	var evidence *evidence
	t.trim(TableCeremonies, bySecond, MaxCeremonies, func(r row) bool {
		c := r.(*Ceremony)
		if count[c.class()] <= leastOfAClass || !c.forgettable(t.now) {
			return false
		}
		if c.class() == classApproved {
			if evidence == nil {
				evidence = t.newEvidence()
			}
			if evidence.includes(c) {
				return false
			}
		}
		count[c.class()]--
		return true
	})
}

// evidence finds the ceremonies that nodes read about the sharings that are staged or in force.
type evidence struct {
	t        *txn
	named    map[CeremonyID]bool // by those sharings
	reported map[reporter]bool   // in the ceremonies that includes has seen
}

type reporter struct {
	sharing dkek.Hash
	node    dkek.NodeID
}

func (s *SharingRow) current() bool { return s.Status == SharingStaged || s.Status == SharingProven }

// newEvidence begins with the ceremonies whose approvals a holder checks before it erases its former
// share: the one that dealt a sharing, the provision that this one cites, and those that proved it.
func (t *txn) newEvidence() *evidence {
	e := &evidence{t: t, named: map[CeremonyID]bool{}, reported: map[reporter]bool{}}
	for s := range t.Sharings() {
		if !s.current() {
			continue
		}
		e.named[s.Ceremony] = true
		if c, ok := t.Ceremony(s.Ceremony); ok && c.Cited {
			if o, err := parseOpen(c.Open); err == nil {
				e.named[o.Cites.Ceremony] = true
			}
		}
		for _, signed := range s.Reports {
			var report ReportStatement
			if signed.peek(&report) == nil {
				e.named[report.Ceremony] = true
			}
		}
	}
	return e
}

// includes tells whether a ceremony must stay. Call it with the oldest first: of the many reports
// that a node makes about one sharing in drills, only the first is needed.
func (e *evidence) includes(c *Ceremony) bool {
	needed := e.named[c.ID]
	if s, err := e.t.reportedOn(c); err == nil && s.current() {
		for node := range c.reporters() {
			needed = needed || !e.reported[reporter{s.Hash, node}]
			e.reported[reporter{s.Hash, node}] = true
		}
		needed = needed || s.Status == SharingStaged && c.cameToNothing() && len(c.Releases) > 0 // for releasedForNothing
	}
	if needed {
		return true
	}
	o, err := parseOpen(c.Open)
	if err != nil {
		return false
	}
	if o.Successor != nil && c.Outcome == OutcomeSuccess { // a member that was replaced gets no share again
		_, stays := e.t.Member(o.Successor.Replaced)
		return stays
	}
	// The next reshare avoids the dealers of one that failed.
	return c.Kind == CeremonyReshare && c.Outcome == OutcomeFailed && len(c.Releases) > 0 && o.Source == e.t.cluster().Proven
}

// forgetSharings removes the oldest sharings above [MaxSharings] that are over. A sharing stays while
// a member has yet to erase its share, since status and that member learn of this from the row.
func (t *txn) forgetSharings() {
	t.trim(TableSharings, byKey, MaxSharings, func(r row) bool {
		s := r.(*SharingRow)
		if s.Status != SharingSuperseded && s.Status != SharingDropped {
			return false
		}
		return t.version() < keepsRareRows || !slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool {
			_, member := t.Member(h.Node)
			got := s.Status == SharingSuperseded || slices.Contains(s.Acked, h.Node)
			return member && got && !slices.Contains(s.Erased, h.Node)
		})
	})
}
