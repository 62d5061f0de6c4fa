package fsm

import (
	"bytes"
	"crypto/sha256"
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// A list has those rows of a table that meet a condition, so that nobody goes through the whole table
// for them. Lists follow from the rows, and are in no snapshot or digest.
//
// All lists are one tree. An entry's key begins with the name of its list, and its value is the key of the row.
const tableLists Table = 0

// The names of the lists, or their first byte.
const (
	listOpen     = "o" // ceremonies that have not ended
	listNotUses  = "n" // ceremonies of other kinds than uses of keys
	listUsed     = "u" // and an input's sum: uses of keys that have succeeded
	listDenied   = "d" // uses of keys that were denied
	listPending  = "p" // versions whose deletion is pending, by its time
	listWeak     = "w" // weak versions that are enabled or disabled
	listAwaiting = "a" // and a node's ID: tombstones
	listLabelled = "l" // and a label's hash: keys
	listNamed    = "c" // and a client's fingerprint: keys whose policy names it
	listImported = "i" // and the hash of one of their identities: imported versions
	listSpelled  = "s" // and a table, a name in lower case and 0: keys or rules that have this name with capitals
)

// entriesOf returns the keys of a row's entries in the lists.
func entriesOf(r row) (keys []string) {
	add := func(is bool, list string) {
		if is {
			keys = append(keys, list+placeOf(r))
		}
	}
	switch r := r.(type) {
	case *Ceremony:
		use := r.Kind == CeremonyKeyUse
		add(r.Outcome == OutcomeOpen, listOpen)
		add(!use, listNotUses)
		add(use && r.Outcome == OutcomeDenied, listDenied)
		for _, sum := range r.Used {
			add(r.Outcome == OutcomeSuccess, listUsed+string(sum[:]))
		}
	case *Version:
		if r.State == Pending {
			add(true, listPending+number(uint64(max(r.DeleteAfter, 0))))
		}
		add(r.Weak != "" && (r.State == Enabled || r.State == Disabled), listWeak)
		if r.Imported != nil {
			for _, value := range r.identities() {
				if len(value) > 0 {
					add(true, importedList(value))
				}
			}
		}
	case *Tombstone:
		for _, node := range r.Awaiting {
			add(true, listAwaiting+string(node[:]))
		}
	case *RuleRecord:
		add(r.Number == 1 && hasCapitals(r.Name), spellingList(TableRules, r.Name))
	case *Key:
		if hasCapitals(r.Name) {
			add(true, spellingList(TableKeys, r.Name))
		}
		for _, label := range r.Labels {
			add(true, labelList(label))
		}
		for _, client := range r.Policy.Clients {
			add(true, namedList(client))
		}
	}
	return keys
}

// placeOf returns the key by which a row is sorted within a list.
func placeOf(r row) string {
	if c, ok := r.(*Ceremony); ok {
		return c.second()
	}
	return r.key()
}

// labelList has only a short hash, since a label can be long. So it may have keys with another label too.
func labelList(l Label) string {
	sum := sha256.Sum256([]byte(l.Key + "=" + l.Value))
	return listLabelled + string(sum[:8])
}

// relist follows the change of the row with this key. former or next is nil if there was or is no row.
func (t *txn) relist(key string, former, next row) {
	before, after := entriesOf(former), entriesOf(next)
	if slices.Equal(before, after) {
		return
	}
	for _, entry := range before {
		if !slices.Contains(after, entry) {
			t.tables.remove(tableLists, byKey, entry)
		}
	}
	for _, entry := range after {
		if !slices.Contains(before, entry) {
			t.tables.put(tableLists, byKey, entry, record{packed: []byte(key)})
		}
	}
}

// inList yields the rows of a list, from a place in it on.
func inList[T row](v *View, table Table, list, from string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for entry, x := range v.tables.from(tableLists, byKey, list+from) {
			if !bytes.HasPrefix(entry, []byte(list)) {
				return
			}
			if r, ok := get[T](v, table, string(x.packed)); ok && !yield(r) {
				return
			}
		}
	}
}

// OpenCeremonies yields the ceremonies that have not ended, in the order of their opening.
func (v *View) OpenCeremonies() iter.Seq[*Ceremony] {
	return inList[*Ceremony](v, TableCeremonies, listOpen, "")
}

// CeremoniesButUses is [View.Ceremonies] without the uses of keys, of which there may be very many.
func (v *View) CeremoniesButUses() iter.Seq[*Ceremony] {
	return inList[*Ceremony](v, TableCeremonies, listNotUses, "")
}

// UsesOf yields the ceremonies for uses of keys that have succeeded, and have recorded an input with this [UseInput.Sum].
func (v *View) UsesOf(sum dkek.Hash) iter.Seq[*Ceremony] {
	return inList[*Ceremony](v, TableCeremonies, listUsed+string(sum[:]), "")
}

// DeniedUses yields the ceremonies for uses of keys that were denied.
func (v *View) DeniedUses() iter.Seq[*Ceremony] {
	return inList[*Ceremony](v, TableCeremonies, listDenied, "")
}

// PendingVersions yields the versions whose deletion is pending, the one that is due first at the beginning.
func (v *View) PendingVersions() iter.Seq[*Version] {
	return inList[*Version](v, TableVersions, listPending, "")
}

// WeakVersions yields the versions that can be guessed, and are enabled or disabled.
func (v *View) WeakVersions() iter.Seq[*Version] {
	return inList[*Version](v, TableVersions, listWeak, "")
}

// TombstonesAwaiting yields the tombstones that a node has yet to confirm.
func (v *View) TombstonesAwaiting(node dkek.NodeID) iter.Seq[*Tombstone] {
	return inList[*Tombstone](v, TableTombstones, listAwaiting+string(node[:]), "")
}

// KeysWith is [View.Keys] for the keys that have a label with this value.
func (v *View) KeysWith(label Label, prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range inList[*Key](v, TableKeys, labelList(label), firstName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) || slices.Contains(k.Labels, label) && !yield(k) {
				return
			}
		}
	}
}
