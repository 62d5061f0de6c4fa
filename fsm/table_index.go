package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"iter"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
)

// An index lists the rows of a table that meet a condition, such as the open ceremonies, so that
// they can be found without scanning the table. Indexes are derived from the rows: every write
// updates them, and reading a snapshot rebuilds them. They are not part of snapshots or digests, so
// adding one requires no new command version.
//
// All indexes share one B+tree. The key of an entry has up to three parts:
//
//	index name (one byte) | parameter, such as a node ID (optional) | sort key of the row
//
// The value of the entry is the primary key of the row. A query scans the entries that begin with a
// given name and parameter, which together are called the index prefix.

// tableIndexes is the position of that tree in a [tableSet]. No real table has this number.
const tableIndexes Table = 0

// The names of the indexes.
//
// A key-use ceremony is a request to approve operations with a key. Once approved, it records the
// hash of each input, such as a message to sign, for which it is used. A tombstone records that a key
// version was destroyed, and which nodes have yet to confirm that their devices no longer hold it.
const (
	// Indexes of ceremonies.
	indexOpenCeremonies      = "o" // those that have no outcome yet
	indexNonKeyUseCeremonies = "n" // all except key-use ceremonies
	indexKeyUsesByInput      = "u" // successful key-use ceremonies, by the hash of each recorded input
	indexDeniedKeyUses       = "d" // denied key-use ceremonies

	// Indexes of key versions and keys.
	indexPendingDeletions = "p" // versions that are pending deletion, by the time at which it is due
	indexWeakVersions     = "w" // guessable versions that are enabled or disabled
	indexTombstonesByNode = "a" // tombstones, by each node that has yet to confirm the destruction
	indexKeysByLabel      = "l" // keys, by a short hash of each of their labels
	indexKeysByClient     = "c" // keys, by the fingerprint of each client that their policy names
	indexImportedVersions = "i" // imported versions, by a short hash of each value that identifies them
	indexMixedCaseNames   = "s" // keys and rules with capitals in their name, by table and lower-case name
	indexUncertifiedKeys  = "x" // keys whose newest version needs a certificate, by ID; see key_certificate.go

	indexHighEncryptionCounts = "e" // counts of encryptions that have reached WarnAtEncryptions
)

// indexKeysOf returns the keys of the index entries for r, which may be nil. The result can contain
// duplicates. It omits indexUncertifiedKeys, whose entries depend on the rows of several tables.
func indexKeysOf(r row) (keys []string) {
	add := func(indexPrefix string) { keys = append(keys, indexPrefix+indexSortKey(r)) }
	switch r := r.(type) {
	case *Ceremony:
		if r.Outcome == OutcomeOpen {
			add(indexOpenCeremonies)
		}
		if r.Kind != CeremonyKeyUse {
			add(indexNonKeyUseCeremonies)
		} else if r.Outcome == OutcomeDenied {
			add(indexDeniedKeyUses)
		}
		if r.Outcome == OutcomeSuccess { // r.Used is empty except in a key-use ceremony
			for _, inputHash := range r.Used {
				add(indexKeyUsesByInput + string(inputHash[:]))
			}
		}
	case *Version:
		if r.State == Pending {
			// A negative time would sort last after the conversion to uint64.
			add(indexPendingDeletions + uint64Key(uint64(max(r.DeleteAfter, 0))))
		}
		// r.Weak is the reason why the version can be guessed, if any.
		if r.Weak != "" && (r.State == Enabled || r.State == Disabled) {
			add(indexWeakVersions)
		}
		if r.Imported != nil {
			// These entries help to detect a second import of the same key. The identifiers include
			// the public key and the wrapped key.
			for _, identifier := range r.importIdentifiers() {
				if len(identifier) > 0 {
					add(importedIndexPrefix(identifier))
				}
			}
		}
	case *EncryptionCount:
		if r.Count >= WarnAtEncryptions {
			add(indexHighEncryptionCounts)
		}
	case *Tombstone:
		for _, node := range r.Awaiting {
			add(indexTombstonesByNode + string(node[:]))
		}
	case *RuleRecord:
		// An approval rule is stored under a key name, so it needs the same index as a Key (see below).
		// A rule has one record for each of its changes. Only the first record is indexed.
		if r.Number == 1 && hasUpperCase(r.Name) {
			add(caseVariantIndexPrefix(TableRules, r.Name))
		}
	case *Key:
		// A new name must not differ only in case from an existing one. [View.CheckSpelling] looks up
		// the all-lower-case name directly, so only the names with capitals need an index.
		if hasUpperCase(r.Name) {
			add(caseVariantIndexPrefix(TableKeys, r.Name))
		}
		for _, label := range r.Labels {
			add(labelIndexPrefix(label))
		}
		for _, client := range r.Policy.Clients {
			add(clientIndexPrefix(client))
		}
	}
	return keys
}

// indexSortKey returns the key by which r is sorted among the entries with the same index prefix.
// Ceremonies are sorted in the order in which they were opened, and other rows by primary key.
func indexSortKey(r row) string {
	if c, ok := r.(*Ceremony); ok {
		return c.secondaryKey()
	}
	return r.primaryKey()
}

// labelIndexPrefix returns the index prefix of the keys that have the given label. Labels can be
// long, so the prefix contains only a short hash. Different labels can therefore share a prefix,
// and the caller must check the keys that it finds.
func labelIndexPrefix(label Label) string {
	sum := sha256.Sum256([]byte(label.Key + "=" + label.Value))
	return indexKeysByLabel + string(sum[:8])
}

// updateIndexes updates the indexes after the row with the given primary key has changed from
// before to after. before is nil for an insertion, and after is nil for a removal.
func (t *txn) updateIndexes(primaryKey string, before, after row) {
	changed := cmp.Or(after, before)
	t.updateUncertifiedIndex(changed) // the one index that indexKeysOf does not cover

	oldKeys, newKeys := indexKeysOf(before), indexKeysOf(after)
	if slices.Equal(oldKeys, newKeys) {
		return
	}
	for _, key := range oldKeys {
		if !slices.Contains(newKeys, key) {
			t.tables.remove(tableIndexes, byPrimaryKey, key)
		}
	}
	for _, key := range newKeys {
		if !slices.Contains(oldKeys, key) {
			// In the index tree, packed holds a primary key instead of an encoded row.
			t.tables.put(tableIndexes, byPrimaryKey, key, storedRow{packed: []byte(primaryKey)})
		}
	}
}

// scanIndex returns an iterator over the rows of table that are indexed under indexPrefix. It
// begins with the first entry whose key is not less than indexPrefix+start, so an empty start
// selects them all.
func scanIndex[T row](v *View, table Table, indexPrefix, start string) iter.Seq[T] {
	return func(yield func(T) bool) {
		for key, ref := range v.tables.scanFrom(tableIndexes, byPrimaryKey, indexPrefix+start) {
			if !bytes.HasPrefix(key, []byte(indexPrefix)) {
				return
			}
			if r, ok := getRow[T](v, table, string(ref.packed)); ok && !yield(r) {
				return
			}
		}
	}
}

// OpenCeremonies returns an iterator over the ceremonies that have no outcome yet, in the order in
// which they were opened. It includes those that have expired but have not been closed.
func (v *View) OpenCeremonies() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexOpenCeremonies, "")
}

// CeremoniesExceptKeyUses is like [View.Ceremonies], but omits the key-use ceremonies, of which there can
// be very many.
func (v *View) CeremoniesExceptKeyUses() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexNonKeyUseCeremonies, "")
}

// UsesOf returns an iterator over the successful key-use ceremonies that have recorded an operation
// on the input with the given hash (see [UseInput.Sum]).
func (v *View) UsesOf(inputHash dkek.Hash) iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexKeyUsesByInput+string(inputHash[:]), "")
}

// DeniedUses returns an iterator over the key-use ceremonies that were denied.
func (v *View) DeniedUses() iter.Seq[*Ceremony] {
	return scanIndex[*Ceremony](v, TableCeremonies, indexDeniedKeyUses, "")
}

// PendingVersions returns an iterator over the key versions that are pending deletion, in the order
// in which their deletions are due.
func (v *View) PendingVersions() iter.Seq[*Version] {
	return scanIndex[*Version](v, TableVersions, indexPendingDeletions, "")
}

// WeakVersions returns an iterator over the enabled and disabled key versions that are marked as
// guessable (see [Version.Weak]).
func (v *View) WeakVersions() iter.Seq[*Version] {
	return scanIndex[*Version](v, TableVersions, indexWeakVersions, "")
}

// TombstonesAwaiting returns an iterator over the tombstones of the destroyed key versions for
// which node has yet to confirm that its device no longer holds them. It omits those for which an
// operator has waived that confirmation.
func (v *View) TombstonesAwaiting(node dkek.NodeID) iter.Seq[*Tombstone] {
	return scanIndex[*Tombstone](v, TableTombstones, indexTombstonesByNode+string(node[:]), "")
}

// KeysWith returns an iterator over the keys that have the given label, with the same value. Like
// [View.Keys], it yields only the keys whose names begin with prefix and are greater than after.
func (v *View) KeysWith(label Label, prefix, after string) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for k := range scanIndex[*Key](v, TableKeys, labelIndexPrefix(label), scanStartName(prefix, after)) {
			if !strings.HasPrefix(k.Name, prefix) {
				return
			}
			if !slices.Contains(k.Labels, label) {
				continue // the key has a different label with the same short hash
			}
			if !yield(k) {
				return
			}
		}
	}
}
