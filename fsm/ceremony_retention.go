package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// selectiveEvictionSince is the first command version in which frequent ceremonies and sharings do not push
// out those that something relies on.
const selectiveEvictionSince = 7

// retentionClass groups ceremonies by who can make many of them.
type retentionClass int

const (
	classClientRequest retentionClass = iota // any client of a key with a rule, or under dual control
	classUnapproved                          // any operator or member
	classApproved                            // k operators
	numRetentionClasses
)

// minRetainedPerClass is how many ceremonies of a class stay, however many the other classes have.
const minRetainedPerClass = MaxRetainedCeremonies / int(numRetentionClasses)

func (c *Ceremony) retentionClass() retentionClass {
	if classify := c.Kind.spec().retentionClass; classify != nil {
		return classify(c)
	}
	return c.classByApproval()
}

func (c *Ceremony) classByApproval() retentionClass {
	if c.Approved == 0 {
		return classUnapproved
	}
	return classApproved
}

// permitRetentionClass is the class of a change under dual control, for which clients can ask too.
func (c *Ceremony) permitRetentionClass() retentionClass {
	if c.Approved == 0 {
		return classClientRequest
	}
	return classApproved
}

// importRetentionClass is the class of a key import, which may count as approved without any signature.
func (c *Ceremony) importRetentionClass() retentionClass {
	if len(c.Approvals) == 0 {
		return classUnapproved
	}
	return c.classByApproval()
}

// evictOldCeremonies removes the oldest ceremonies above [MaxRetainedCeremonies] that may go.
func (t *txn) evictOldCeremonies() {
	if t.rowCount(TableCeremonies) <= MaxRetainedCeremonies {
		return
	}
	if t.clusterVersion() < selectiveEvictionSince {
		t.trimTable(TableCeremonies, bySecondaryKey, MaxRetainedCeremonies, func(r row) bool { return r.(*Ceremony).isEvictable(t.now) })
		return
	}
	var count [numRetentionClasses]int
	for c := range t.Ceremonies() {
		count[c.retentionClass()]++
	}
	var evidence *evidenceTracker
	t.trimTable(TableCeremonies, bySecondaryKey, MaxRetainedCeremonies, func(r row) bool {
		c := r.(*Ceremony)
		if count[c.retentionClass()] <= minRetainedPerClass || !c.isEvictable(t.now) {
			return false
		}
		if c.retentionClass() == classApproved {
			if evidence == nil {
				evidence = t.newEvidenceTracker()
			}
			if evidence.visitAndRetain(c) {
				return false
			}
		}
		count[c.retentionClass()]--
		return true
	})
}

// evidenceTracker finds the ceremonies that nodes read about the sharings that are staged or in force.
type evidenceTracker struct {
	t             *txn
	referenced    map[CeremonyID]bool      // by those sharings
	seenReporters map[sharingReporter]bool // in the ceremonies that includes has seen
}

type sharingReporter struct {
	sharing dkek.Hash
	node    dkek.NodeID
}

func (s *SharingRow) isStagedOrProven() bool {
	return s.Status == SharingStaged || s.Status == SharingProven
}

// newEvidenceTracker begins with the ceremonies whose approvals a holder checks before it erases its former
// share: the one that dealt a sharing, the provision that this one cites, and those that proved it.
func (t *txn) newEvidenceTracker() *evidenceTracker {
	e := &evidenceTracker{t: t, referenced: map[CeremonyID]bool{}, seenReporters: map[sharingReporter]bool{}}
	for s := range t.Sharings() {
		if !s.isStagedOrProven() {
			continue
		}
		e.referenced[s.Ceremony] = true
		if c, ok := t.Ceremony(s.Ceremony); ok && c.Cited {
			if o, err := parseCeremonyRequest(c.Open); err == nil {
				e.referenced[o.Cites.Ceremony] = true
			}
		}
		for _, signed := range s.Reports {
			var report ReportStatement
			if signed.decodeUnverified(&report) == nil {
				e.referenced[report.Ceremony] = true
			}
		}
	}
	return e
}

// visitAndRetain tells whether a ceremony must stay. Call it with the oldest first: of the many reports
// that a node makes about one sharing in drills, only the first is needed.
func (e *evidenceTracker) visitAndRetain(c *Ceremony) bool {
	needed := e.referenced[c.ID]
	if s, err := e.t.subjectSharing(c); err == nil && s.isStagedOrProven() {
		for node := range c.reporters() {
			needed = needed || !e.seenReporters[sharingReporter{s.Hash, node}]
			e.seenReporters[sharingReporter{s.Hash, node}] = true
		}
		needed = needed || s.Status == SharingStaged && c.endedUnsuccessfully() && len(c.Releases) > 0 // for findReshareDueReason
	}
	if needed {
		return true
	}
	o, err := parseCeremonyRequest(c.Open)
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

// evictOldSharings removes the oldest sharings above [MaxRetainedSharings] that are over. A sharing stays while
// a member has yet to erase its share, since status and that member learn of this from the row.
func (t *txn) evictOldSharings() {
	t.trimTable(TableSharings, byPrimaryKey, MaxRetainedSharings, func(r row) bool {
		s := r.(*SharingRow)
		if s.Status != SharingSuperseded && s.Status != SharingDropped {
			return false
		}
		return t.clusterVersion() < selectiveEvictionSince || !slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool {
			_, member := t.Member(h.Node)
			got := s.Status == SharingSuperseded || slices.Contains(s.Acked, h.Node)
			return member && got && !slices.Contains(s.Erased, h.Node)
		})
	})
}
