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
const tableIndexes Table = 0

// The names of the lists, or their first byte.
const (
	indexOpenCeremonies      = "o" // ceremonies that have not ended
	indexNonKeyUseCeremonies = "n" // ceremonies of other kinds than uses of keys
	indexKeyUsesByInput      = "u" // and an input's sum: uses of keys that have succeeded
	indexDeniedKeyUses       = "d" // uses of keys that were denied
	indexPendingDeletions    = "p" // versions whose deletion is pending, by its time
	indexWeakVersions        = "w" // weak versions that are enabled or disabled
	indexTombstonesByNode    = "a" // and a node's ID: tombstones
	indexKeysByLabel         = "l" // and a label's hash: keys
	indexKeysByClient        = "c" // and a client's fingerprint: keys whose policy names it
	indexImportedVersions    = "i" // and the hash of one of their identities: imported versions
	indexMixedCaseNames      = "s" // and a table, a name in lower case and 0: keys or rules that have this name with capitals
)

// indexKeysOf returns the keys of a row's entries in the lists.
func indexKeysOf(r row) (keys []string) {
	add := func(is bool, list string) {
		if is {
			keys = append(keys, list+indexSortKey(r))
		}
	}
	switch r := r.(type) {
	case *Ceremony:
		use := r.Kind == CeremonyKeyUse
		add(r.Outcome == OutcomeOpen, indexOpenCeremonies)
		add(!use, indexNonKeyUseCeremonies)
		add(use && r.Outcome == OutcomeDenied, indexDeniedKeyUses)
		for _, sum := range r.Used {
			add(r.Outcome == OutcomeSuccess, indexKeyUsesByInput+string(sum[:]))
		}
	case *Version:
		if r.State == Pending {
			add(true, indexPendingDeletions+uint64Key(uint64(max(r.DeleteAfter, 0))))
		}
		add(r.Weak != "" && (r.State == Enabled || r.State == Disabled), indexWeakVersions)
		if r.Imported != nil {
			for _, value := range r.importIdentifiers() {
				if len(value) > 0 {
					add(true, importedIndexPrefix(value))
				}
			}
		}
	case *Tombstone:
		for _, node := range r.Awaiting {
			add(true, indexTombstonesByNode+string(node[:]))
		}
	case *RuleRecord:
		add(r.Number == 1 && hasUpperCase(r.Name), caseVariantIndexPrefix(TableRules, r.Name))
	case *Key:
		if hasUpperCase(r.Name) {
			add(true, caseVariantIndexPrefix(TableKeys, r.Name))
		}
		for _, label := range r.Labels {
			add(true, labelIndexPrefix(label))
		}
		for _, client := range r.Policy.Clients {
			add(true, clientIndexPrefix(client))
		}
	}
	return keys
}

// indexSortKey returns the key by which a row is sorted within a list.
func indexSortKey(r row) string {
	if c, ok := r.(*Ceremony); ok {
		return c.secondaryKey()
	}
	return r.primaryKey()
}

// labelIndexPrefix has only a short hash, since a label can be long. So it may have keys with another label too.
func labelIndexPrefix(l Label) string {
	sum := sha256.Sum256([]byte(l.Key + "=" + l.Value))
	return indexKeysByLabel + string(sum[:8])
}

// updateIndexes follows the change of the row with this key. former or next is nil if there was or is no row.
func (t *txn) updateIndexes(key string, former, next row) {
	before, after := indexKeysOf(former), indexKeysOf(next)
	if slices.Equal(before, after) {
		return
	}
	for _, entry := range before {
		if !slices.Contains(after, entry) {
			t.tables.remove(tableIndexes, byPrimaryKey, entry)
		}
	}
	for _, entry := range after {
		if !slices.Contains(before, entry) {
			t.tables.put(tableIndexes, byPrimaryKey, entry, storedRow{packed: []byte(key)})
		}
	}
}

// scanIndex yields the rows of a list, from a place in it on.
func scanIndex[T row](v *View, table Table, list, from string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for entry, x := range v.tables.scanFrom(tableIndexes, byPrimaryKey, list+from) {
			if !bytes.HasPrefix(entry, []byte(list)) {
				return
			}
			if r, ok := getRow[T](v, table, string(x.packed)); ok && !yield(r) {
				return
			}
		}
	}
}

// OpenCeremonies yields the ceremonies that have not ended, in the order of their opening.
func (v *View) OpenCeremonies() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexOpenCeremonies, "")
}

// CeremoniesButUses is [View.Ceremonies] without the uses of keys, of which there may be very many.
func (v *View) CeremoniesButUses() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexNonKeyUseCeremonies, "")
}

// UsesOf yields the ceremonies for uses of keys that have succeeded, and have recorded an input with this [UseInput.Sum].
func (v *View) UsesOf(sum dkek.Hash) iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexKeyUsesByInput+string(sum[:]), "")
}

// DeniedUses yields the ceremonies for uses of keys that were denied.
func (v *View) DeniedUses() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexDeniedKeyUses, "")
}

// PendingVersions yields the versions whose deletion is pending, the one that is due first at the beginning.
func (v *View) PendingVersions() iter.Seq[*Version] {
	return scanIndex[*Version](v, TableVersions, indexPendingDeletions, "")
}

// WeakVersions yields the versions that can be guessed, and are enabled or disabled.
func (v *View) WeakVersions() iter.Seq[*Version] {
	return scanIndex[*Version](v, TableVersions, indexWeakVersions, "")
}

// TombstonesAwaiting yields the tombstones that a node has yet to confirm.
func (v *View) TombstonesAwaiting(node dkek.NodeID) iter.Seq[*Tombstone] {
	return scanIndex[*Tombstone](v, TableTombstones, indexTombstonesByNode+string(node[:]), "")
}

// KeysWith is [View.Keys] for the keys that have a label with this value.
func (v *View) KeysWith(label Label, prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range scanIndex[*Key](v, TableKeys, labelIndexPrefix(label), scanStartName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) || slices.Contains(k.Labels, label) && !yield(k) {
				return
			}
		}
	}
}
