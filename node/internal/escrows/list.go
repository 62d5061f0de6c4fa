package escrows

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// listFile stores this node's List. It is separate from historyFile, because release 0.8.0 rejects unknown
	// fields in that file.
	listFile = "escrow-list"
	// ListMethod is the peer call that fetches a member's List.
	ListMethod = "escrow.list"
	// maxListed bounds the entries of a List.
	maxListed = 200
)

// List holds the escrows and exports that may have produced a file, including unfinished ones, oldest first. Both are
// ceremonies that write files from which the DKEK (device key encryption key) can be recovered, so the list shows who
// could obtain it.
//
// The replicated state evicts old ceremonies, and loses recent ones in a restore. Each node therefore stores its
// own List, into which it merges both the ceremonies in the state and the other members' lists.
type List struct {
	Entries []Entry `cbor:"1,keyasint,omitempty"`
	// Complete holds the key check values of the DKEKs for which no ceremony was missed. A DKEK qualifies if tracking
	// began while the replicated state still had all of its ceremonies.
	Complete []dkek.KCV `cbor:"2,keyasint,omitempty"`
}

// Entry describes one escrow or export. If the ceremony was still open when it was first recorded, Record has the
// index and time at which it was opened.
type Entry struct {
	Record     Record `cbor:"1,keyasint"`
	Operators  uint64 `cbor:"2,keyasint"`           // number of the operator set that approved it; 0 if unknown
	Unfinished bool   `cbor:"3,keyasint,omitempty"` // the ceremony is not known to have succeeded
	// Recipients maps each person's name to their public key for age encryption. It is empty in an entry derived
	// from a History, the separate record of only the newest escrow and export.
	Recipients map[string]string `cbor:"4,keyasint,omitempty"`
}

func (e Entry) hasSameCeremony(other Entry) bool { return e.Record.Ceremony == other.Record.Ceremony }

// merge adds the information in other to l, and reports whether l changed. It copies l's slices before modifying
// them, because they may be shared.
func (l *List) merge(other List) (changed bool) {
	l.Entries = slices.Clone(l.Entries)
	for _, entry := range other.Entries {
		i := slices.IndexFunc(l.Entries, entry.hasSameCeremony)
		if i < 0 {
			l.Entries, changed = append(l.Entries, entry), true
			continue
		}
		// Another entry for a known ceremony can only add its success or its recipients.
		known := &l.Entries[i]
		if known.Unfinished && !entry.Unfinished {
			known.Unfinished, changed = false, true
		}
		if len(known.Recipients) == 0 && len(entry.Recipients) > 0 {
			known.Operators, known.Recipients, changed = entry.Operators, entry.Recipients, true
		}
	}
	slices.SortStableFunc(l.Entries, func(a, b Entry) int { return compareLogPosition(&a.Record, &b.Record) })
	for _, kcv := range other.Complete {
		if !slices.Contains(l.Complete, kcv) {
			l.Complete, changed = append(slices.Clip(l.Complete), kcv), true
		}
	}
	return changed
}

// updateList merges update into the stored list. It ignores irrelevant entries, which concern neither the current DKEK
// nor the former one that a rekey replaced.
//
// Once the list has maxListed entries, its own irrelevant entries are evicted. If that frees no space, existing
// entries are still updated, but new ones are dropped.
func (t *Tracker) updateList(view *fsm.View, update List) {
	isIrrelevant := func(entry Entry) bool { return !entry.Record.isRelevant(view) }
	t.list.Update(func(l *List) (changed bool) {
		for _, entry := range update.Entries {
			if isIrrelevant(entry) {
				continue
			}
			if len(l.Entries) >= maxListed {
				l.Entries = slices.DeleteFunc(slices.Clone(l.Entries), isIrrelevant)
			}
			if len(l.Entries) < maxListed || slices.ContainsFunc(l.Entries, entry.hasSameCeremony) {
				merged := l.merge(List{Entries: []Entry{entry}})
				changed = changed || merged
			}
		}
		completeChanged := l.merge(List{Complete: update.Complete})
		return changed || completeChanged
	})
}

// refreshList fetches the other members' lists, and merges the valid entries that may be missing from view.
func (t *Tracker) refreshList(ctx context.Context, view *fsm.View) {
	// A failed query yields an empty List, which changes nothing.
	t.list.QueryMembers(ctx, view, func(_ dkek.NodeID, theirs List, _ error) {
		var update List
		for _, entry := range theirs.Entries[:min(len(theirs.Entries), maxListed)] {
			record := t.sanitisePeerRecord(view, &entry.Record) // cleans entry.Record in place
			if record == nil {
				continue
			}
			maps.DeleteFunc(entry.Recipients, func(name, recipient string) bool {
				person := dkek.Person{Name: name, Recipient: recipient}
				return !slices.Contains(record.People, name) || person.Validate() != nil
			})
			update.Entries = append(update.Entries, entry)
		}
		update.Complete = slices.DeleteFunc(theirs.Complete,
			func(kcv dkek.KCV) bool { return !(&Record{KCV: kcv}).isRelevant(view) })
		t.updateList(view, update)
	})
}

// buildList builds a List from the ceremonies in view and the stored History. The result is unsorted and may
// contain duplicates, both of which [List.merge] corrects.
func (t *Tracker) buildList(view *fsm.View) (l List) {
	for c := range view.CeremoniesExceptKeyUses() {
		// Once shares have been dealt or released, a file may exist even if none is recorded.
		mayHaveFiles := len(c.Dealings)+len(c.Releases)+len(c.Files) > 0
		if !isEscrowOrExport(c) || !mayHaveFiles {
			continue
		}
		// c.Open is the encoded request, and its Govern field identifies the operator set that approves it.
		if request, err := fsm.ParseCeremonyRequest(c.Open); err == nil {
			entry := Entry{Record: *t.recordOf(c), Operators: request.Govern.Number, Recipients: map[string]string{}}
			entry.Unfinished = c.Outcome != fsm.OutcomeSuccess
			// An export has no Escrow, and therefore no recipients.
			for _, p := range cmp.Or(request.Escrow, &fsm.Escrow{}).People {
				entry.Recipients[p.Name] = p.Recipient
			}
			l.Entries = append(l.Entries, entry)
		}
	}
	h := t.history.Value()
	for _, r := range []*Record{h.Escrow, h.Export} {
		if r != nil {
			l.Entries = append(l.Entries, Entry{Record: *r})
		}
	}
	l.Complete = t.completeDKEKs(view)
	return l
}

// completeDKEKs returns the DKEKs, among the current and the former one, of which no ceremony can have been missed.
func (t *Tracker) completeDKEKs(view *fsm.View) []dkek.KCV {
	current, ok := view.ProvenSharing()
	if !ok {
		return nil
	}
	former := current.Plan.Former // the DKEK that a rekey replaced, or nil
	hasAllCeremonies := !exchange.RetainedCeremonies(view).MayBeIncomplete()
	// If tracking began in time for the former DKEK, it also began in time for its successor.
	if former != nil && (hasAllCeremonies || slices.Contains(t.list.Value().Complete, former.KCV)) {
		return []dkek.KCV{former.KCV, current.KCV}
	}
	// While keys have yet to be rewrapped after a rekey, the current DKEK counts as too new to have lost a ceremony.
	if hasAllCeremonies || view.RewrapDue() {
		return []dkek.KCV{current.KCV}
	}
	return nil
}

// Files returns the escrows and exports of the given DKEKs, oldest first, including those inherited from a cluster
// that this one was rebuilt from. incomplete reports whether any of them, or any person's age key, may be missing.
func (t *Tracker) Files(view *fsm.View, dkeks []dkek.KCV) (all []api.DKEKFiles, incomplete bool) {
	var l List
	l.merge(t.buildList(view)) // merged first, so that the replicated state takes precedence over members' reports
	l.merge(t.list.Value())
	for _, files := range view.InheritedFiles() {
		if cluster, _ := view.Cluster(); slices.Contains(dkeks, files.KCV) {
			all = append(all, apiform.DKEKFiles(files, cluster.Operators))
		}
	}
	for _, entry := range l.Entries {
		if r := entry.Record; slices.Contains(dkeks, r.KCV) {
			incomplete = incomplete || len(entry.Recipients) < len(r.People)
			// FormerOperators lists the people who received a share and have since been removed as operators.
			hasNoShare := func(name string) bool { return !slices.Contains(r.People, name) }
			all = append(all, api.DKEKFiles{
				Ceremony: r.Ceremony.String(), At: local.FromLogTime(r.Time), KCV: r.KCV.String(),
				Threshold: r.Threshold, People: slices.Clone(r.People), Recipients: maps.Clone(entry.Recipients),
				Unfinished:      entry.Unfinished,
				FormerOperators: slices.DeleteFunc(formerOperators(view, entry.Operators), hasNoShare),
			})
		}
	}
	mayMissEntries := func(kcv dkek.KCV) bool { return !slices.Contains(l.Complete, kcv) }
	return all, incomplete || len(l.Entries) >= maxListed || slices.ContainsFunc(dkeks, mayMissEntries)
}

// formerOperators returns the sorted names of the operators whose key was in the operator set numbered firstSet, or
// a later set, but is not in the current set. Such a name may be in use again with a different key.
func formerOperators(view *fsm.View, firstSet uint64) (names []string) {
	changes := slices.Collect(view.OperatorChanges(firstSet))
	for _, change := range changes {
		current := changes[len(changes)-1].Set
		for _, o := range change.Set.Operators {
			same := func(p fsm.Operator) bool { return slices.Equal(p.Public, o.Public) }
			if !slices.ContainsFunc(current.Operators, same) {
				names = append(names, o.Name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
