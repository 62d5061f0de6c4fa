package fsm

import (
	"iter"
	"strings"
	"sync"

	"github.com/google/btree"
)

// record is a row as it is kept, with its keys. A record is immutable.
type record struct {
	row    row    // nil if it is packed
	packed string // the encoding of a row that unpack reads
	key    string
	second string // of an indexed row
}

// newRecord returns the record of a row. packed is empty, or what unpack has made the row of.
func newRecord(r row, packed string) *record {
	x := &record{packed: packed, key: within(packed, r.key())}
	if packed == "" {
		x.row = r
	}
	if r, ok := r.(indexed); ok {
		x.second = within(packed, r.second())
	}
	return x
}

// within returns s, if possible as a part of whole, which takes no further memory.
func within(whole, s string) string {
	if i := strings.Index(whole, s); i >= 0 {
		return whole[i : i+len(s)]
	}
	return s
}

// pack returns the record of an encoded row if unpack reads it, and the row. Otherwise it returns nil.
func pack(table Table, encoded []byte) (*record, row) {
	if !isPacked(table) {
		return nil, nil
	}
	packed := string(encoded)
	r := unpack(table, packed)
	if r == nil {
		return nil, nil
	}
	return newRecord(r, packed), r
}

// of returns the row of a record of this table.
func (x *record) of(table Table) row {
	if x.row != nil {
		return x.row
	}
	return unpack(table, x.packed)
}

// order says which of its keys a table's rows are sorted by.
type order int

const (
	byKey order = iota
	bySecond
	orders
)

// tree holds the records of a table in one order.
type tree = btree.BTreeG[*record]

// degree is half of the maximum number of children of a tree's node. See DESIGN.md.
const degree = 16

// tables are the rows of all tables. They are values: a copy shares the trees, so it
// takes no time. It keeps showing the same rows as long as nobody writes to a tree
// without cloning it first.
type tables [lastTable + 1][orders]*tree

func newTables() tables {
	var all tables
	for table := range lastTable + 1 {
		all[table][byKey] = btree.NewG(degree, func(a, b *record) bool { return a.key < b.key })
		if _, ok := newRow(table).(indexed); ok {
			all[table][bySecond] = btree.NewG(degree, func(a, b *record) bool { return a.second < b.second })
		}
	}
	return all
}

// clone replaces a table's trees with copies that may be written. A node of a tree is copied
// only when it is written. clone may be called concurrently on copies of the same tables.
//
// A tree's own Clone writes to the tree: it gives the tree and its clone a new mark each,
// which says which nodes belong to that tree alone. Here, Clone writes to a copy of the
// tree's head, which is then dropped. So the tree that others read and clone meanwhile is not
// touched. No tree that is ever written has its mark, and so all nodes in it are protected.
func (s *tables) clone(table Table) {
	for by, shown := range s[table] {
		if shown != nil {
			head := *shown
			s[table][by] = head.Clone()
		}
	}
}

// probes are records with only a key, for find: one is needed for each look-up, and a command makes
// dozens.
var probes = sync.Pool{New: func() any { return new(record) }}

// find returns one record, or nil.
func (s *tables) find(table Table, by order, key string) *record {
	probe := probes.Get().(*record)
	probe.key, probe.second = key, key
	found, _ := s[table][by].Get(probe)
	*probe = record{}
	probes.Put(probe)
	return found
}

// from yields a table's records in an order, from a key on. The table must not be
// changed meanwhile.
func (s *tables) from(table Table, by order, key string) iter.Seq[*record] {
	return func(yield func(*record) bool) {
		s[table][by].AscendGreaterOrEqual(&record{key: key, second: key}, yield)
	}
}

// put writes a record to a cloned table. It returns the record that it replaces, or nil.
func (s *tables) put(table Table, next *record) *record {
	old, _ := s[table][byKey].ReplaceOrInsert(next)
	if second := s[table][bySecond]; second != nil {
		if old != nil && old.second != next.second {
			second.Delete(old)
		}
		second.ReplaceOrInsert(next)
	}
	return old
}

// remove drops a record from a cloned table that has it.
func (s *tables) remove(table Table, old *record) {
	for _, t := range s[table] {
		if t != nil {
			t.Delete(old)
		}
	}
}
