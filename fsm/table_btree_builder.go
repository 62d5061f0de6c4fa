package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// btreeBuilder makes a tree of records that come in strict order of their keys. It writes each page once.
type btreeBuilder struct {
	leaves  []*btreeNode
	entries []btreeEntry // of the next leaf
	data    []byte       // their keys and values
}

// add copies a record.
func (b *btreeBuilder) add(key string, x storedRow) {
	size := pageOffsetSize + (len(b.entries)+1)*pageSlotSize + len(b.data) + len(key) + len(x.packed)
	if len(b.entries) == maxBtreeEntries || len(b.entries) > 0 && size > maxLeafBytes {
		b.flushLeaf()
	}
	at := len(b.data)
	b.data = append(append(b.data, key...), x.packed...)
	x.packed = b.data[at+len(key):]
	b.entries = append(b.entries, btreeEntry{key: b.data[at : at+len(key)], storedRow: x})
}

func (b *btreeBuilder) flushLeaf() {
	b.leaves = append(b.leaves, emptyTree.splice(0, 0, b.entries...))
	b.entries, b.data = b.entries[:0], b.data[:0]
}

func (b *btreeBuilder) finish() *btreeNode {
	b.flushLeaf()
	level := b.leaves
	for len(level) > 1 {
		var parents []*btreeNode
		for children := range slices.Chunk(level, maxBtreeEntries) {
			b.entries = b.entries[:0]
			for _, child := range children {
				b.entries = append(b.entries, btreeEntry{key: child.page.key(0), child: child})
			}
			parents = append(parents, emptyTree.splice(0, 0, b.entries...))
		}
		level = parents
	}
	return level[0]
}

// sortingBtreeBuilder makes a tree of records that come in any order. Until then it keeps them in unsorted leaves.
type sortingBtreeBuilder struct{ btreeBuilder }

// finish returns the tree, and whether all keys differ. Of records with the same key it keeps one.
func (s *sortingBtreeBuilder) finish() (sorted *btreeNode, distinct bool) {
	s.flushLeaf()
	type place struct {
		prefix  uint64 // of the key: it decides most comparisons
		leaf, i int32
	}
	places := make([]place, 0, len(s.leaves)*maxBtreeEntries)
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
	var b btreeBuilder
	for _, p := range kept {
		b.add(string(key(p)), s.leaves[p.leaf].storedRowAt(int(p.i)))
	}
	return b.finish(), len(kept) == len(places)
}
