package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file limits how many closed ceremonies and obsolete sharings the state retains. The oldest
// rows are evicted first, with two safeguards:
//
//   - Ceremonies are divided into classes, each with a reserved part of the capacity. A flood of
//     unapproved requests therefore cannot displace all the approved ones.
//   - Rows that nodes still need to read are retained regardless of their age.
//
// A report, in this file, is a node's signed statement that it loaded shares of a sharing into a device
// and obtained a certain check value. Such reports prove the sharing.

// selectiveEvictionSince is the first command version that has the safeguards described above.
const selectiveEvictionSince = 7

// retainFilesSince is the first command version that retains the ceremonies that wrote shares of a DKEK to
// files (escrows and exports) until that DKEK is retired.
const retainFilesSince = 13

// A retentionClass groups ceremonies according to who is able to create many of them.
type retentionClass int

const (
	classClientRequest retentionClass = iota // key operations and unapproved permits, which a client can request
	classUnapproved                          // other unapproved ceremonies, which a single operator or member can open
	classApproved                            // ceremonies that obtained the required approvals
	numRetentionClasses
)

// minRetainedPerClass is the size below which eviction does not shrink a class, however many
// ceremonies the other classes have.
const minRetainedPerClass = MaxRetainedCeremonies / int(numRetentionClasses)

// retentionClass returns the class of c.
func (c *Ceremony) retentionClass() retentionClass {
	if classify := c.Kind.spec().retentionClass; classify != nil {
		return classify(c)
	}
	return c.classByApproval()
}

// classByApproval returns the class of a ceremony whose kind has no classification of its own.
func (c *Ceremony) classByApproval() retentionClass {
	if c.Approved == 0 { // Approved is the log index of the approval, or 0 if there is none
		return classUnapproved
	}
	return classApproved
}

// permitRetentionClass returns the class of a [CeremonyPermit], which clients can also request.
func (c *Ceremony) permitRetentionClass() retentionClass {
	if c.Approved == 0 {
		return classClientRequest
	}
	return classApproved
}

// importRetentionClass returns the class of a [CeremonyKeyImport]. An import that requires no
// approvals is marked as approved when it is opened, but a single operator can open many of those.
func (c *Ceremony) importRetentionClass() retentionClass {
	if len(c.Approvals) == 0 {
		return classUnapproved
	}
	return c.classByApproval()
}

// evictOldCeremonies removes ceremonies, oldest first, until [MaxRetainedCeremonies] remain or no
// more can be evicted.
func (t *txn) evictOldCeremonies() {
	if t.rowCount(TableCeremonies) <= MaxRetainedCeremonies {
		return
	}
	// The secondary key of a ceremony is the log index at which it was opened, so trimTable visits the
	// oldest first. It removes those for which the callback returns true. isEvictable is false for an open
	// ceremony, and for a closed one that must stay until it expires so that it cannot be replayed.
	if t.clusterVersion() < selectiveEvictionSince {
		t.trimTable(TableCeremonies, bySecondaryKey, MaxRetainedCeremonies, func(r row) bool {
			return r.(*Ceremony).isEvictable(t.now)
		})
		return
	}

	var classSize [numRetentionClasses]int
	for c := range t.Ceremonies() {
		classSize[c.retentionClass()]++
	}
	var evidence *evidenceTracker // created on first use, since that decodes many reports
	t.trimTable(TableCeremonies, bySecondaryKey, MaxRetainedCeremonies, func(r row) bool {
		c := r.(*Ceremony)
		if classSize[c.retentionClass()] <= minRetainedPerClass || !c.isEvictable(t.now) {
			return false
		}
		if c.retentionClass() == classApproved {
			if evidence == nil {
				evidence = t.newEvidenceTracker()
			}
			isEvidence := evidence.visit(c)
			if isEvidence || t.isNeededByLaterWork(c) {
				return false
			}
		}
		classSize[c.retentionClass()]--
		return true
	})
}

// An evidenceTracker identifies the closed ceremonies that are evidence for the current sharing or a staged
// one: they hold the approvals, reports or releases that nodes check. A tracker serves a single call of
// evictOldCeremonies.
type evidenceTracker struct {
	t             *txn
	referenced    map[CeremonyID]bool      // ceremonies on which the proofs of those sharings rely
	seenReporters map[sharingReporter]bool // reporters in the ceremonies visited so far
}

// A sharingReporter identifies a node that has reported on a sharing.
type sharingReporter struct {
	sharing dkek.Hash
	node    dkek.NodeID
}

// isStagedOrProven reports whether s is the current sharing, or is fully dealt and awaits its proof.
func (s *SharingRow) isStagedOrProven() bool {
	return s.Status == SharingStaged || s.Status == SharingProven
}

// newEvidenceTracker returns a tracker for the current state.
//
// Before a holder erases its old share, it verifies the approvals of the ceremonies behind the new
// sharing. For each staged or current sharing, the tracker therefore retains:
//
//   - the ceremony that dealt the sharing;
//   - that ceremony's parent, if it has one: the provision whose approvals it inherited;
//   - the ceremonies in which the reports in the sharing's row were made.
func (t *txn) newEvidenceTracker() *evidenceTracker {
	e := &evidenceTracker{t: t, referenced: map[CeremonyID]bool{}, seenReporters: map[sharingReporter]bool{}}
	for sharing := range t.Sharings() {
		if !sharing.isStagedOrProven() {
			continue
		}
		e.referenced[sharing.Ceremony] = true
		// Cited means that c inherited its approval from a parent, which its request (c.Open) names.
		if c, ok := t.Ceremony(sharing.Ceremony); ok && c.Cited {
			if req, err := parseCeremonyRequest(c.Open); err == nil {
				e.referenced[req.Cites.Ceremony] = true // the parent
			}
		}
		for _, signed := range sharing.Reports {
			var report ReportStatement
			if err := signed.decodeUnverified(&report); err == nil {
				e.referenced[report.Ceremony] = true
			}
		}
	}
	return e
}

// visit records the reporters in c, and reports whether c must be retained as evidence. Ceremonies must be
// visited oldest first.
//
// A node that verifies a sharing needs a report from every holder. If one is missing from the sharing's row,
// the node searches other ceremonies, such as drills. One report per node is enough, so only a node's first
// report on a sharing is a reason to retain a ceremony.
func (e *evidenceTracker) visit(c *Ceremony) (isEvidence bool) {
	// subjectSharing returns the sharing that c dealt, or else the one whose shares c used.
	sharing, err := e.t.subjectSharing(c)
	if err != nil || !sharing.isStagedOrProven() {
		return e.referenced[c.ID]
	}

	hasFirstReport := false
	for node := range c.reporters() {
		reporter := sharingReporter{sharing.Hash, node}
		if !e.seenReporters[reporter] {
			e.seenReporters[reporter] = true
			hasFirstReport = true
		}
	}
	// Shares that an unsuccessful ceremony released may be unaccounted for. If the sharing becomes
	// current, findReshareDueReason searches for such ceremonies to determine whether a reshare is due.
	mayRequireReshare := sharing.Status == SharingStaged && c.endedUnsuccessfully() && len(c.Releases) > 0
	return e.referenced[c.ID] || hasFirstReport || mayRequireReshare
}

// isNeededByLaterWork reports whether a future rebuild or reshare has to read the closed ceremony c.
func (t *txn) isNeededByLaterWork(c *Ceremony) bool {
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return false
	}
	// An escrow or export writes shares of the sharing req.Source to files, whose owners can reconstruct the
	// DKEK. A rebuild must learn who they are. It has only a backup, which contains the ceremonies but not
	// the nodes' local records of the files. The ceremony is therefore needed until the DKEK is retired.
	if c.mayHaveWrittenFiles() && t.clusterVersion() >= retainFilesSince {
		current, ok := t.ProvenSharing()
		isCurrentDKEK := ok && req.Source.KCV == current.KCV
		return isCurrentDKEK || t.IsFormer(req.Source.KCV)
	}
	// A provision can announce a reshare (its Successor) that replaces a holder. While the replaced
	// node is still a member, nodes rely on the provision to leave that node out of new sharings.
	if req.Successor != nil && c.Outcome == OutcomeSuccess {
		_, isMember := t.Member(req.Successor.Replaced)
		return isMember
	}
	// A reshare can fail because a dealer's contribution yields a wrong check value. To avoid the same
	// dealers, the next reshare consults the failed reshares of the current sharing (Cluster.Proven).
	isFailedReshare := c.Kind == CeremonyReshare && c.Outcome == OutcomeFailed
	return isFailedReshare && len(c.Releases) > 0 && req.Source == t.cluster().Proven
}

// evictOnActivationSince is the first command version in which old sharings are also evicted when a
// sharing becomes current, and not only when one is dropped.
const evictOnActivationSince = 13

// evictOldSharings removes obsolete sharings, oldest first, until [MaxRetainedSharings] sharings remain or
// no more can be evicted. A sharing is obsolete if it was superseded by a later one, or was dropped before
// it became current.
//
// Since [selectiveEvictionSince], a sharing is retained while a member has yet to erase its share,
// because both that member and the cluster status learn of the pending erasure from the row.
//
// Since [evictOnActivationSince], the first sharing of each DKEK is retained, and is not counted.
// [View.isClusterDKEK] needs it to recognise a device with an old DKEK, and [FormerDevice.Exposure] to
// determine when a DKEK became current.
func (t *txn) evictOldSharings() {
	var first map[dkek.KCV]SharingRef
	if t.clusterVersion() >= evictOnActivationSince {
		first = t.firstSharings()
	}
	t.trimTable(TableSharings, byPrimaryKey, MaxRetainedSharings+len(first), func(r row) bool {
		s := r.(*SharingRow)
		if ref, ok := first[s.KCV]; ok && ref == s.Ref() {
			return false
		}
		if s.Status != SharingSuperseded && s.Status != SharingDropped {
			return false
		}
		return t.clusterVersion() < selectiveEvictionSince || !t.awaitsShareErasure(s)
	})
}

// firstSharings maps the check value of each DKEK to the first sharing of that DKEK that became current.
// It considers only the sharings that are still in the state.
func (v *View) firstSharings() map[dkek.KCV]SharingRef {
	first := map[dkek.KCV]SharingRef{}
	for s := range v.Sharings() {
		if _, seen := first[s.KCV]; !seen && s.Proven != 0 { // the log index at which s became current
			first[s.KCV] = s.Ref()
		}
	}
	return first
}

// awaitsShareErasure reports whether the state still expects a member to confirm that it erased its share
// of the superseded or dropped sharing s. For a dropped sharing, only holders that acknowledged their
// share count.
func (t *txn) awaitsShareErasure(s *SharingRow) bool {
	return slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool {
		_, isMember := t.Member(h.Node)
		// A dropped sharing never became current, so it may have reached only some of its holders.
		receivedShare := s.Status == SharingSuperseded || slices.Contains(s.Acked, h.Node)
		return isMember && receivedShare && !slices.Contains(s.Erased, h.Node)
	})
}

// The removal of a member can orphan a ceremony: the ceremony waits for a step that only the removed
// member could perform. Such a ceremony is voided, that is, closed with [OutcomeVoid], so that the
// operators can open a new one. Likewise, a staged sharing that has lost a holder is dropped, which
// means that it can never become current.

// removalVoidsSince is the first command version in which the removal of a member voids the
// ceremonies and the staged sharings that depend on it.
const removalVoidsSince = 3

// voidOrphanedCeremonies closes the open ceremonies, and drops the staged sharings, that depend on a
// node that is no longer a member. It runs after a removal. Below [removalVoidsSince] it does
// nothing, so it also runs after a raise of the command version, to catch up on earlier removals.
func (t *txn) voidOrphanedCeremonies() {
	if t.clusterVersion() < removalVoidsSince {
		return
	}
	isRemoved := func(id dkek.NodeID) bool {
		_, isMember := t.Member(id)
		return !isMember
	}
	isRemovedHolder := func(h dkek.Holder) bool { return isRemoved(h.Node) }

	// A ceremony that requires a removed member cannot succeed, but would stay open until it expires.
	for _, c := range t.listOpenCeremonies() {
		required := t.requiredNodes(c)
		if i := slices.IndexFunc(required, isRemoved); i >= 0 {
			t.closeCeremony(c, OutcomeVoid,
				"it needs "+t.removedMemberName(required[i])+", which was removed: open it again")
		}
	}

	// A staged sharing that has lost a holder must not become current. Too few holders might be left
	// to reconstruct the DKEK, and the shares of the previous sharing would then be erased.
	for _, sharing := range slices.Collect(t.Sharings()) {
		if sharing.Status == SharingStaged && slices.ContainsFunc(sharing.Plan.Holders, isRemovedHolder) {
			t.dropSharing(sharing)
		}
	}

	// Dropping a sharing leaves the ceremony that was to prove it unable to succeed, so close that
	// too. subjectSharing returns the sharing that a ceremony deals, or else the one whose shares it
	// uses.
	for _, c := range t.listOpenCeremonies() {
		sharing, err := t.subjectSharing(c)
		if err != nil {
			continue // the ceremony has no sharing
		}
		if sharing.Status == SharingDropped {
			t.closeCeremony(c, OutcomeVoid, "a holder of the shares that it was to prove was removed: reshare")
		}
	}
}

// requiredNodes returns the nodes without which the ceremony cannot succeed. In general these are:
//
//   - the member that opened it, because the nodes verify that member's signature at each step;
//   - the nodes that receive shares (c.Recipients);
//   - the nodes that contribute shares (c.Holders).
func (t *txn) requiredNodes(c *Ceremony) []dkek.NodeID {
	spec := c.Kind.spec() // the fixed properties of this kind of ceremony
	if spec.outlivesOpener {
		return nil // the ceremony relies only on the approvers' signatures
	}
	if spec.enact != nil {
		return nil // the state machine performs the ceremony itself, at the final approval
	}

	required := append([]dkek.NodeID{c.Opener}, c.Recipients...)
	switch spec.shareFlow { // where this kind of ceremony sends shares
	case flowToOneNode, flowToHostMemory:
		// The recipients reconstruct the DKEK. Any threshold of holders is enough for that, so no
		// holder is required individually.
		return required
	case flowToNewHolders:
		// c.Holders are the dealers of a new sharing. They are required only until they have dealt.
		if sharing, err := t.sharingDealtBy(c); err == nil && sharing.Status != SharingDealing {
			return required // the dealers have finished
		}
	}
	return append(required, c.Holders...)
}

// removedMemberName returns the name of a removed member for use in a message. It falls back to the
// ID if the member's [Removed] row has been evicted.
func (t *txn) removedMemberName(id dkek.NodeID) string {
	if removed, ok := t.Removed(id); ok {
		return removed.Name
	}
	return "node " + id.String()
}
