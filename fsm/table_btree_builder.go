package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// A btreeBuilder bulk-loads a B+tree (see [btreeNode]) from rows that are added in strictly
// ascending order of their keys. It is used to read snapshots. Inserting the rows one by one would
// copy a path of immutable nodes for each row, whereas the builder creates each node once: first
// the leaves, and then each level above them. The zero value is ready to use.
type btreeBuilder struct {
	leaves  []*btreeNode // the completed leaves
	entries []btreeEntry // the entries of the leaf that is being filled
	data    []byte       // the buffer for the keys and packed rows of those entries
}

// add appends a row. It copies the bytes of a packed (CBOR-encoded) row, so the caller may reuse its
// buffer.
func (b *btreeBuilder) add(key string, stored storedRow) {
	// Start a new leaf if the entry would make the current one too large. A leaf's [btreePage] consists
	// of one slot of offsets for each entry, a final offset, and the keys and packed rows.
	pageSize := pageOffsetSize + (len(b.entries)+1)*pageSlotSize + len(b.data) + len(key) + len(stored.packed)
	if len(b.entries) == maxBtreeEntries || (len(b.entries) > 0 && pageSize > maxLeafBytes) {
		b.flushLeaf()
	}

	keyStart := len(b.data)
	b.data = append(b.data, key...)
	valueStart := len(b.data)
	b.data = append(b.data, stored.packed...)
	stored.packed = b.data[valueStart:]
	b.entries = append(b.entries, btreeEntry{key: b.data[keyStart:valueStart], storedRow: stored})
}

// flushLeaf turns the pending entries into a leaf. The leaf has its own copy of their bytes, so the
// buffers can be reused.
func (b *btreeBuilder) flushLeaf() {
	b.leaves = append(b.leaves, newBtreeNode(b.entries))
	b.entries, b.data = b.entries[:0], b.data[:0]
}

// finish builds the inner nodes and returns the root. The builder must not be used afterwards.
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
			parents = append(parents, newBtreeNode(b.entries))
		}
		level = parents
	}
	return level[0]
}

// A sortingBtreeBuilder is like a [btreeBuilder], but accepts rows in any order. It is used for
// secondary keys and indexes, by which a snapshot is not sorted. Until finish is called, the leaves
// of the embedded builder merely serve as compact storage, and are not sorted.
type sortingBtreeBuilder struct{ btreeBuilder }

// finish sorts the rows and returns the root of their tree. It also reports whether all keys were
// distinct. Of several rows with the same key, the tree contains an arbitrary one.
func (s *sortingBtreeBuilder) finish() (root *btreeNode, distinct bool) {
	s.flushLeaf()

	// Sort small references to the entries instead of the entries themselves.
	type entryRef struct {
		prefix  uint64 // the first 8 bytes of the key, which decide most comparisons
		leaf, i int32  // the entry is number i in s.leaves[leaf]
	}
	refs := make([]entryRef, 0, len(s.leaves)*maxBtreeEntries)
	for leafIndex, leaf := range s.leaves {
		for i := range leaf.page.count() {
			var prefix [8]byte
			copy(prefix[:], leaf.page.key(i))
			ref := entryRef{prefix: binary.BigEndian.Uint64(prefix[:]), leaf: int32(leafIndex), i: int32(i)}
			refs = append(refs, ref)
		}
	}
	keyOf := func(ref entryRef) []byte { return s.leaves[ref.leaf].page.key(int(ref.i)) }
	compare := func(a, b entryRef) int {
		if a.prefix != b.prefix {
			return cmp.Compare(a.prefix, b.prefix)
		}
		return bytes.Compare(keyOf(a), keyOf(b))
	}
	slices.SortFunc(refs, compare)
	unique := slices.CompactFunc(refs, func(a, b entryRef) bool { return compare(a, b) == 0 })

	var sorted btreeBuilder
	for _, ref := range unique {
		sorted.add(string(keyOf(ref)), s.leaves[ref.leaf].storedRowAt(int(ref.i)))
	}
	return sorted.finish(), len(unique) == len(refs)
}
