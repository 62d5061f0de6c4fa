package fsm

import (
	"bytes"
	"iter"
)

// The replicated state consists of tables of rows. Each table has two immutable B+trees. The primary
// key tree holds the rows. The secondary key tree finds the same rows by a second unique key, such as
// the ID of a row whose primary key is a name. Each tree node stores its entries in a single byte slice,
// called its page (see [btreePage]).

// A storedRow is a value in one of these trees. The zero value means that there is no row. Any other
// value has one of three forms:
//
//   - A packed row: packed is the row's CBOR encoding, which saves memory and garbage collection work.
//     A row is packed if [unpackRow] can decode it, as is the case for most rows of the large tables.
//   - A decoded row: decoded points to the row's struct. All other rows have this form.
//   - A reference: packed is the primary key of a row that is stored in another tree.
//
// The tree determines the meaning of packed: it is an encoding in a primary key tree, and a reference in
// a secondary key tree. The pseudo-table [tableIndexes], which indexes the rows of the other tables, is
// an exception and holds only references.
type storedRow struct {
	packed  []byte // aliases a page, or the caller's buffer until the row is inserted
	decoded row    // nil for a packed row or a reference
}

func (s storedRow) exists() bool { return s.packed != nil || s.decoded != nil }

// mayContain reports whether a byte string or text field of the row may equal value. It is a filter
// that avoids decoding, and can return false positives. It returns false if value is empty.
func (s storedRow) mayContain(value []byte) bool {
	return len(value) > 0 && (s.decoded != nil || bytes.Contains(s.packed, value))
}

// load returns the row, which must belong to the given table. The result shares no memory with a
// page, so the caller may retain it without keeping the page alive. It must not be modified.
func (s storedRow) load(table Table) row {
	if s.decoded != nil {
		return s.decoded
	}
	r := newRow(table)
	unpackRow(s.packed, r, copyBytes) // cannot fail: only rows that unpackRow accepts are packed
	return r
}

// borrow is like load, but avoids allocations. It decodes a packed row into scratch, which must have
// the table's row type. The byte slices of the result may alias a page, so the caller must not
// retain them.
func (s storedRow) borrow(scratch row) row {
	if s.decoded != nil {
		return s.decoded
	}
	unpackRow(s.packed, scratch, aliasBytes)
	return scratch
}

// secondaryRef returns the value to store for this row in the secondary key tree. A decoded row is
// shared by both trees. A packed row is referred to by its primary key, to avoid a second copy.
func (s storedRow) secondaryRef(primaryKey string) storedRow {
	if s.decoded != nil {
		return s
	}
	return storedRow{packed: []byte(primaryKey)}
}

// A keyOrder selects one of the two trees of a table: the one that is sorted by the rows' primary
// keys, or the one that is sorted by their secondary keys. The latter is empty unless the rows
// implement [secondaryKeyRow].
type keyOrder int

const (
	byPrimaryKey keyOrder = iota
	bySecondaryKey
	numKeyOrders
)

// A tableSet holds the roots of the trees of all tables. The trees are immutable, and a write
// replaces a root. Copying a tableSet is therefore cheap, and a write to one copy does not affect
// the others.
type tableSet [lastTable + 1][numKeyOrders]*btreeNode

// newTableSet returns a set of empty tables.
func newTableSet() tableSet {
	var tables tableSet
	for table := range tables {
		tables[table] = [numKeyOrders]*btreeNode{emptyTree, emptyTree}
	}
	return tables
}

// find returns the row that has the given primary or secondary key, and reports whether it exists.
func (s *tableSet) find(table Table, order keyOrder, key string) (storedRow, bool) {
	stored, ok := s[table][order].find(key)
	if ok && order == bySecondaryKey {
		stored = s[table][byPrimaryKey].resolveSecondaryRef(stored)
	}
	return stored, ok
}

// resolveSecondaryRef returns the row to which a result of [storedRow.secondaryRef] refers. n must
// be the root of the table's primary key tree.
func (n *btreeNode) resolveSecondaryRef(ref storedRow) storedRow {
	if ref.decoded != nil {
		return ref // both trees hold the row itself
	}
	primaryKey := string(ref.packed)
	stored, _ := n.find(primaryKey)
	return stored
}

// scanFrom returns an iterator over the keys and rows of a table in the given order, beginning with
// the first key that is not less than start. The iterator does not see writes that are made after
// the iteration has begun. The keys alias a page, and must not be retained.
func (s *tableSet) scanFrom(table Table, order keyOrder, start string) iter.Seq2[[]byte, storedRow] {
	return func(yield func([]byte, storedRow) bool) {
		roots := s[table]
		roots[order].ascend(start, func(key []byte, stored storedRow) bool {
			if order == bySecondaryKey {
				stored = roots[byPrimaryKey].resolveSecondaryRef(stored)
			}
			return yield(key, stored)
		})
	}
}

// put stores a value under key in one tree of a table, and returns the value that it replaces, if
// any. It does not update the table's other tree; commands use [txn.putRow], which does.
func (s *tableSet) put(table Table, order keyOrder, key string, value storedRow) (old storedRow) {
	newRoot, old := s[table][order].withEntry(key, value)
	s[table][order] = newRoot
	return old
}

// remove deletes key from one tree of a table, and returns the value that it had, if any.
func (s *tableSet) remove(table Table, order keyOrder, key string) (old storedRow) {
	newRoot, old := s[table][order].withoutEntry(key)
	s[table][order] = newRoot
	return old
}
