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
	// listFile has this node's List. It is apart from historyFile, in which earlier releases accept no further field.
	listFile = "escrow-list"
	// ListMethod asks a member for its List.
	ListMethod = "escrow.list"
	// maxListed bounds the entries of a List.
	maxListed = 200
)

// List has every escrow and export from which a file can exist, oldest first.
type List struct {
	Entries []Entry `cbor:"1,keyasint,omitempty"`
	// Complete are the DKEKs whose list was begun before the state had forgotten any of their ceremonies.
	Complete []dkek.KCV `cbor:"2,keyasint,omitempty"`
}

// Entry is one escrow or export. If it was first seen open, its Record has the index and the time of its opening.
type Entry struct {
	Record     Record `cbor:"1,keyasint"`
	Operators  uint64 `cbor:"2,keyasint"` // the number of the operator set that approved it; 0 if not known
	Unfinished bool   `cbor:"3,keyasint,omitempty"`
	// Recipients has the age recipient of each person, by name. An entry that was made from the History has none.
	Recipients map[string]string `cbor:"4,keyasint,omitempty"`
}

// merge reports whether other had anything new. It does not write to the slices that l had.
func (l *List) merge(other List) (changed bool) {
	l.Entries = slices.Clone(l.Entries)
	for _, entry := range other.Entries {
		i := slices.IndexFunc(l.Entries, func(e Entry) bool { return e.Record.Ceremony == entry.Record.Ceremony })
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
		return cmp.Or(cmp.Compare(a.Record.Incarnation, b.Record.Incarnation), cmp.Compare(a.Record.Index, b.Record.Index))
	})
	for _, kcv := range other.Complete {
		if !slices.Contains(l.Complete, kcv) {
			l.Complete, changed = append(slices.Clip(l.Complete), kcv), true
		}
	}
	return changed
}

// updateList stores new entries. A list that is full first forgets earlier DKEKs, and then takes no more.
func (e *Tracker) updateList(view *fsm.View, update List) {
	e.list.Update(func(l *List) (changed bool) {
		for _, entry := range update.Entries {
			if !entry.Record.isRelevant(view) {
				continue
			} else if len(l.Entries) >= maxListed {
				l.Entries = slices.DeleteFunc(slices.Clone(l.Entries), func(e Entry) bool { return !e.Record.isRelevant(view) })
			}
			changed = len(l.Entries) < maxListed && l.merge(List{Entries: []Entry{entry}}) || changed
		}
		return l.merge(List{Complete: update.Complete}) || changed
	})
}

// refreshList takes from the members what the state can lack.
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
		update.Complete = slices.DeleteFunc(theirs.Complete, func(kcv dkek.KCV) bool { return !(&Record{KCV: kcv}).isRelevant(view) })
		e.updateList(view, update)
	})
}

// readList returns what a state and the History know.
func (e *Tracker) readList(view *fsm.View) (l List) {
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Kind != fsm.CeremonyEscrow && c.Kind != fsm.CeremonyExport || len(c.Dealings)+len(c.Releases)+len(c.Files) == 0 {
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
	proven, ok := view.ProvenSharing()
	if !ok {
		return l
	}
	former, hasAll := proven.Plan.Former, !exchange.RetainedCeremonies(view).MayBeIncomplete()
	if former != nil && (hasAll || slices.Contains(e.list.Value().Complete, former.KCV)) {
		l.Complete = []dkek.KCV{former.KCV, proven.KCV}
	} else if hasAll || view.RewrapDue() { // until the rewrap the DKEK is new
		l.Complete = []dkek.KCV{proven.KCV}
	}
	return l
}

// Files returns the escrows and exports of some DKEKs, oldest first, and whether some or their age keys are unknown.
func (e *Tracker) Files(view *fsm.View, dkeks []dkek.KCV) (all []api.DKEKFiles, incomplete bool) {
	var l List
	l.merge(e.readList(view)) // first, so that no member's word replaces what the state has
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
				Ceremony: r.Ceremony.String(), At: local.FromLogTime(r.Time), KCV: r.KCV.String(), Threshold: r.Threshold,
				People: slices.Clone(r.People), Recipients: maps.Clone(entry.Recipients), Unfinished: entry.Unfinished,
				FormerOperators: slices.DeleteFunc(formerOperators(view, entry.Operators), hasNoShare),
			})
		}
	}
	mayMissEntries := func(kcv dkek.KCV) bool { return !slices.Contains(l.Complete, kcv) }
	return all, incomplete || len(l.Entries) >= maxListed || slices.ContainsFunc(dkeks, mayMissEntries)
}

// formerOperators returns the sorted names of the keys that an operator set from this number on had, and the present
// one lacks. The name may be in use again, with another key.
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
