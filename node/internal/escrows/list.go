package escrows

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// listFile stores this node's List. It is separate from historyFile, because earlier releases reject unknown
	// fields in that file.
	listFile = "escrow-list"
	// ListMethod is the peer call that fetches a member's List.
	ListMethod = "escrow.list"
	// maxListed bounds the entries of a List.
	maxListed = 200
)

// List holds the escrows and exports that may have produced a file, including unfinished ones, oldest first.
type List struct {
	Entries []Entry `cbor:"1,keyasint,omitempty"`
	// Complete identifies the DKEKs for which tracking began before the replicated state had lost any of their
	// ceremonies.
	Complete []dkek.KCV `cbor:"2,keyasint,omitempty"`
}

// Entry describes one escrow or export. If the ceremony was still open when it was first recorded, Record has the
// index and time at which it was opened.
type Entry struct {
	Record     Record `cbor:"1,keyasint"`
	Operators  uint64 `cbor:"2,keyasint"`           // number of the operator set that approved it; 0 if unknown
	Unfinished bool   `cbor:"3,keyasint,omitempty"` // the ceremony is not known to have succeeded
	// Recipients maps each person's name to their age public key. It is empty in an entry derived from a History.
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
		known := &l.Entries[i]
		if known.Unfinished && !entry.Unfinished {
			known.Unfinished, changed = false, true
		}
		if len(known.Recipients) == 0 && len(entry.Recipients) > 0 {
			known.Operators, known.Recipients, changed = entry.Operators, entry.Recipients, true
		}
	}
	slices.SortStableFunc(l.Entries, func(a, b Entry) int {
		return cmp.Or(cmp.Compare(a.Record.Incarnation, b.Record.Incarnation),
			cmp.Compare(a.Record.Index, b.Record.Index))
	})
	for _, kcv := range other.Complete {
		if !slices.Contains(l.Complete, kcv) {
			l.Complete, changed = append(slices.Clip(l.Complete), kcv), true
		}
	}
	return changed
}

// updateList merges update into the stored list, ignoring entries for DKEKs that are neither current nor former.
// A full list first evicts its own entries for such DKEKs. If it is still full, it only updates existing entries.
func (e *Tracker) updateList(view *fsm.View, update List) {
	e.list.Update(func(l *List) (changed bool) {
		for _, entry := range update.Entries {
			if !entry.Record.isRelevant(view) {
				continue
			} else if len(l.Entries) >= maxListed {
				l.Entries = slices.DeleteFunc(slices.Clone(l.Entries),
					func(e Entry) bool { return !e.Record.isRelevant(view) })
			}
			if len(l.Entries) < maxListed || slices.ContainsFunc(l.Entries, entry.hasSameCeremony) {
				merged := l.merge(List{Entries: []Entry{entry}})
				changed = changed || merged
			}
		}
		return l.merge(List{Complete: update.Complete}) || changed
	})
}

// refreshList fetches the other members' lists, and merges the valid entries that may be missing from view.
func (e *Tracker) refreshList(ctx context.Context, view *fsm.View) {
	e.list.QueryMembers(ctx, view, func(_ dkek.NodeID, theirs List, _ error) {
		var update List
		for _, entry := range theirs.Entries[:min(len(theirs.Entries), maxListed)] {
			if e.sanitisePeerRecord(view, &entry.Record) != nil {
				maps.DeleteFunc(entry.Recipients, func(name, recipient string) bool {
					return !slices.Contains(entry.Record.People, name) ||
						dkek.Person{Name: name, Recipient: recipient}.Validate() != nil
				})
				update.Entries = append(update.Entries, entry)
			}
		}
		update.Complete = slices.DeleteFunc(theirs.Complete,
			func(kcv dkek.KCV) bool { return !(&Record{KCV: kcv}).isRelevant(view) })
		e.updateList(view, update)
	})
}

// readList builds a List from the ceremonies in view and the stored History. The result is unsorted and may
// contain duplicates, both of which [List.merge] corrects.
func (e *Tracker) readList(view *fsm.View) (l List) {
	for c := range view.CeremoniesExceptKeyUses() {
		mayHaveFiles := len(c.Dealings)+len(c.Releases)+len(c.Files) > 0
		if !isEscrowOrExport(c) || !mayHaveFiles {
			continue
		}
		if request, err := fsm.ParseCeremonyRequest(c.Open); err == nil {
			entry := Entry{*e.recordOf(c), request.Govern.Number, c.Outcome != fsm.OutcomeSuccess, map[string]string{}}
			for _, p := range cmp.Or(request.Escrow, &fsm.Escrow{}).People {
				entry.Recipients[p.Name] = p.Recipient
			}
			l.Entries = append(l.Entries, entry)
		}
	}
	h := e.history.Value()
	for _, r := range []*Record{h.Escrow, h.Export} {
		if r != nil {
			l.Entries = append(l.Entries, Entry{Record: *r})
		}
	}

	// Determine the DKEKs for which no ceremony can have been missed.
	proven, ok := view.ProvenSharing()
	if !ok {
		return l
	}
	former, hasAll := proven.Plan.Former, !exchange.RetainedCeremonies(view).MayBeIncomplete()
	if former != nil && (hasAll || slices.Contains(e.list.Value().Complete, former.KCV)) {
		l.Complete = []dkek.KCV{former.KCV, proven.KCV}
	} else if hasAll || view.RewrapDue() { // a DKEK whose rewrap is still due counts as new
		l.Complete = []dkek.KCV{proven.KCV}
	}
	return l
}

// Files returns the escrows and exports of the given DKEKs, oldest first, including those inherited from a cluster
// that this one was rebuilt from. incomplete reports whether any of them, or any person's age key, may be missing.
func (e *Tracker) Files(view *fsm.View, dkeks []dkek.KCV) (all []api.DKEKFiles, incomplete bool) {
	var l List
	l.merge(e.readList(view)) // merged first, so that the replicated state takes precedence over members' reports
	l.merge(e.list.Value())
	for _, files := range view.InheritedFiles() {
		if cluster, _ := view.Cluster(); slices.Contains(dkeks, files.KCV) {
			all = append(all, apiform.DKEKFiles(files, cluster.Operators))
		}
	}
	for _, entry := range l.Entries {
		if r := entry.Record; slices.Contains(dkeks, r.KCV) {
			incomplete = incomplete || len(entry.Recipients) < len(r.People)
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

// formerOperators returns the sorted names of the operators whose key was in the operator set numbered from, or a
// later set, but is not in the current set. Such a name may be in use again with a different key.
func formerOperators(view *fsm.View, from uint64) (names []string) {
	sets := slices.Collect(view.OperatorChanges(from))
	for _, g := range sets {
		for _, o := range g.Set.Operators {
			same := func(p fsm.Operator) bool { return slices.Equal(p.Public, o.Public) }
			if !slices.ContainsFunc(sets[len(sets)-1].Set.Operators, same) {
				names = append(names, o.Name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
