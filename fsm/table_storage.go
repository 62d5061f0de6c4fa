package fsm

import (
	"bytes"
	"iter"
)

// storedRow is a row as it is kept: as its encoding if unpack reads that, and otherwise decoded. In a list, and in the
// second order of a packed row, packed is the row's key.
type storedRow struct {
	packed  []byte // part of a page, or of a buffer
	decoded row
}

func (x storedRow) exists() bool { return x.packed != nil || x.decoded != nil }

// mayContain is false only if no field of the row is this value, or if that is empty.
func (x storedRow) mayContain(value []byte) bool {
	return len(value) > 0 && (x.decoded != nil || bytes.Contains(x.packed, value))
}

// load returns the row of a record of this table. It shares no memory with a page.
func (x storedRow) load(table Table) row {
	if x.decoded != nil {
		return x.decoded
	}
	r := newRow(table)
	unpackRow(x.packed, r, copyBytes)
	return r
}

// borrow returns the row of a record for a caller that keeps none of its byte slices. A packed row is read into spare.
func (x storedRow) borrow(spare row) row {
	if x.decoded != nil {
		return x.decoded
	}
	unpackRow(x.packed, spare, aliasBytes)
	return spare
}

// secondaryRef returns what the second order has for a record with this key.
func (x storedRow) secondaryRef(key string) storedRow {
	if x.decoded != nil {
		return x
	}
	return storedRow{packed: []byte(key)}
}

// keyOrder says which of its keys a table's rows are sorted by.
type keyOrder int

const (
	byPrimaryKey keyOrder = iota
	bySecondaryKey
	numKeyOrders
)

// tableSet are the rows of all tables. They are values: a copy shares the trees, and no write to one copy shows
// in another.
type tableSet [lastTable + 1][numKeyOrders]*btreeNode

func newTableSet() tableSet {
	var all tableSet
	for table := range all {
		all[table] = [numKeyOrders]*btreeNode{emptyTree, emptyTree}
	}
	return all
}

func (s *tableSet) find(table Table, by keyOrder, key string) (storedRow, bool) {
	x, ok := s[table][by].find(key)
	if ok && by == bySecondaryKey {
		x = s[table][byPrimaryKey].resolveSecondaryRef(x)
	}
	return x, ok
}

// resolveSecondaryRef reverses [record.secondaryRef].
func (n *btreeNode) resolveSecondaryRef(x storedRow) storedRow {
	if x.decoded == nil {
		x, _ = n.find(string(x.packed))
	}
	return x
}

// scanFrom yields a table's keys and records in an order, from a key on. It does not see writes after its start.
func (s *tableSet) scanFrom(table Table, by keyOrder, key string) iter.Seq2[[]byte, storedRow] {
	return func(yield func([]byte, storedRow) bool) {
		trees := s[table]
		trees[by].ascend(key, func(key []byte, x storedRow) bool {
			if by == bySecondaryKey {
				x = trees[byPrimaryKey].resolveSecondaryRef(x)
			}
			return yield(key, x)
		})
	}
}

// put writes a record in one order. It returns the record that it replaces.
func (s *tableSet) put(table Table, by keyOrder, key string, x storedRow) (old storedRow) {
	s[table][by], old = s[table][by].withEntry(key, x)
	return old
}

// remove drops a record from one order, and returns it.
func (s *tableSet) remove(table Table, by keyOrder, key string) (old storedRow) {
	s[table][by], old = s[table][by].withoutEntry(key)
	return old
}
