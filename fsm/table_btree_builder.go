package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// treeBuilder makes a tree of records that come in strict order of their keys. It writes each page once.
type treeBuilder struct {
	leaves  []*tree
	entries []entry // of the next leaf
	data    []byte  // their keys and values
}

// add copies a record.
func (b *treeBuilder) add(key string, x record) {
	size := offsetSize + (len(b.entries)+1)*slotSize + len(b.data) + len(key) + len(x.packed)
	if len(b.entries) == maxEntries || len(b.entries) > 0 && size > maxLeafBytes {
		b.endLeaf()
	}
	at := len(b.data)
	b.data = append(append(b.data, key...), x.packed...)
	x.packed = b.data[at+len(key):]
	b.entries = append(b.entries, entry{key: b.data[at : at+len(key)], record: x})
}

func (b *treeBuilder) endLeaf() {
	b.leaves = append(b.leaves, emptyTree.splice(0, 0, b.entries...))
	b.entries, b.data = b.entries[:0], b.data[:0]
}

func (b *treeBuilder) finish() *tree {
	b.endLeaf()
	level := b.leaves
	for len(level) > 1 {
		var parents []*tree
		for children := range slices.Chunk(level, maxEntries) {
			b.entries = b.entries[:0]
			for _, child := range children {
				b.entries = append(b.entries, entry{key: child.page.key(0), child: child})
			}
			parents = append(parents, emptyTree.splice(0, 0, b.entries...))
		}
		level = parents
	}
	return level[0]
}

// treeSorter makes a tree of records that come in any order. Until then it keeps them in unsorted leaves.
type treeSorter struct{ treeBuilder }

// finish returns the tree, and whether all keys differ. Of records with the same key it keeps one.
func (s *treeSorter) finish() (sorted *tree, distinct bool) {
	s.endLeaf()
	type place struct {
		prefix  uint64 // of the key: it decides most comparisons
		leaf, i int32
	}
	places := make([]place, 0, len(s.leaves)*maxEntries)
	for leaf, n := range s.leaves {
		for i := range n.page.count() {
			var prefix [8]byte
			copy(prefix[:], n.page.key(i))
			places = append(places, place{binary.BigEndian.Uint64(prefix[:]), int32(leaf), int32(i)})
		}
	}
	key := func(p place) []byte { return s.leaves[p.leaf].page.key(int(p.i)) }
	compare := func(a, b place) int {
		if a.prefix != b.prefix {
			return cmp.Compare(a.prefix, b.prefix)
		}
		return bytes.Compare(key(a), key(b))
	}
	slices.SortFunc(places, compare)
	kept := slices.CompactFunc(places, func(a, b place) bool { return compare(a, b) == 0 })
	var b treeBuilder
	for _, p := range kept {
		b.add(string(key(p)), s.leaves[p.leaf].record(int(p.i)))
	}
	return b.finish(), len(kept) == len(places)
}
