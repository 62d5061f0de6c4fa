package fsm

import (
	"bytes"
	"iter"
)

// record is a row as it is kept: as its encoding if unpack reads that, and otherwise decoded. In a list, and in the
// second order of a packed row, packed is the row's key.
type record struct {
	packed []byte // part of a page, or of a buffer
	row    row
}

func (x record) exists() bool { return x.packed != nil || x.row != nil }

// mayHave is false only if no field of the row is this value, or if that is empty.
func (x record) mayHave(value []byte) bool {
	return len(value) > 0 && (x.row != nil || bytes.Contains(x.packed, value))
}

// of returns the row of a record of this table. It shares no memory with a page.
func (x record) of(table Table) row {
	if x.row != nil {
		return x.row
	}
	r := newRow(table)
	unpack(x.packed, r, copyBytes)
	return r
}

// peek returns the row of a record for a caller that keeps none of its byte slices. A packed row is read into spare.
func (x record) peek(spare row) row {
	if x.row != nil {
		return x.row
	}
	unpack(x.packed, spare, shareBytes)
	return spare
}

// reference returns what the second order has for a record with this key.
func (x record) reference(key string) record {
	if x.row != nil {
		return x
	}
	return record{packed: []byte(key)}
}

// order says which of its keys a table's rows are sorted by.
type order int

const (
	byKey order = iota
	bySecond
	orders
)

// tables are the rows of all tables. They are values: a copy shares the trees, and no write to one copy shows
// in another.
type tables [lastTable + 1][orders]*tree

func newTables() tables {
	var all tables
	for table := range all {
		all[table] = [orders]*tree{emptyTree, emptyTree}
	}
	return all
}

func (s *tables) find(table Table, by order, key string) (record, bool) {
	x, ok := s[table][by].find(key)
	if ok && by == bySecond {
		x = s[table][byKey].resolve(x)
	}
	return x, ok
}

// resolve reverses [record.reference].
func (n *tree) resolve(x record) record {
	if x.row == nil {
		x, _ = n.find(string(x.packed))
	}
	return x
}

// from yields a table's keys and records in an order, from a key on. It does not see writes after its start.
func (s *tables) from(table Table, by order, key string) iter.Seq2[[]byte, record] {
	return func(yield func([]byte, record) bool) {
		trees := s[table]
		trees[by].ascend(key, func(key []byte, x record) bool {
			if by == bySecond {
				x = trees[byKey].resolve(x)
			}
			return yield(key, x)
		})
	}
}

// put writes a record in one order. It returns the record that it replaces.
func (s *tables) put(table Table, by order, key string, x record) (old record) {
	s[table][by], old = s[table][by].with(key, x)
	return old
}

// remove drops a record from one order, and returns it.
func (s *tables) remove(table Table, by order, key string) (old record) {
	s[table][by], old = s[table][by].without(key)
	return old
}
