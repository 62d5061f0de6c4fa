package fsm

import (
	"slices"
	"sync/atomic"
)

// A btreeNode is a node of a persistent (copy-on-write) B+tree, which maps keys to the rows of a
// table. A tree is represented by its root.
//
// The entries of a node never change. A write copies the nodes on the path from the root to the
// affected leaf and returns a new root, which shares all other nodes with the old one. Readers of
// the old tree therefore need no lock.
//
// A node is split when it grows too large, but nodes are never merged. A node that becomes empty is
// removed from its parent, so only a root can be empty.
type btreeNode struct {
	// page holds the sorted keys.
	//
	// A leaf stores each row in one of two forms (see [storedRow]). A packed row is the row's CBOR
	// encoding, and is in page too. A decoded row is a Go value, and is in decodedRows.
	//
	// In an inner node, key i is a lower bound of the keys in children[i]. Key 0 is ignored: the
	// first child receives all keys below key 1.
	page btreePage
	// children has one element for each key of an inner node. It is nil in a leaf.
	children []*btreeNode
	// decodedRows has one element for each key of a leaf: the row if it is stored decoded, and nil
	// if it is packed. The slice itself may be nil if all rows are packed.
	decodedRows []row

	// allImported is the only mutable field. It is a cache for the table of key versions, each of which
	// was either generated or imported. [btreeNode.walkGeneratedVersions] sets it after finding only
	// imported versions in this subtree, so that later searches can skip the subtree.
	allImported atomic.Bool
}

// A btreeEntry is an entry to be inserted into a node: a key together with either a row (for a
// leaf) or a child (for an inner node).
type btreeEntry struct {
	key []byte
	storedRow
	child *btreeNode
}

// A node is split when it exceeds one of these limits. Larger nodes make each write copy more, and
// smaller nodes give the garbage collector more objects to mark. With 64 entries, creating a key
// allocates a third more, and with 4 KiB there are a quarter more objects.
const (
	maxBtreeEntries = 32
	maxLeafBytes    = 8192 // the size of a leaf's page
)

// emptyTree is the only node without entries. Its page consists of a single little-endian offset, which
// marks the end of the page.
var emptyTree = &btreeNode{page: btreePage{pageOffsetSize, 0, 0, 0}}

// newBtreeNode returns a node with its own copy of the entries, or emptyTree if there are none. The
// result is an inner node if the entries have children, and otherwise a leaf.
func newBtreeNode(entries []btreeEntry) *btreeNode { return emptyTree.splice(0, 0, entries...) }

// storedRowAt returns the row of entry i in a leaf.
func (n *btreeNode) storedRowAt(i int) storedRow {
	if n.decodedRows != nil && n.decodedRows[i] != nil {
		return storedRow{decoded: n.decodedRows[i]}
	}
	return storedRow{packed: n.page.value(i)}
}

// childIndex returns the index of the child of an inner node in which key belongs: the child before
// the first whose lower bound is greater than key. The search starts at 1, because key 0 is ignored.
func (n *btreeNode) childIndex(key string) int { return n.page.upperBound(1, key) - 1 }

// find returns the row that is stored under key, and reports whether there is one.
func (n *btreeNode) find(key string) (storedRow, bool) {
	for n.children != nil {
		n = n.children[n.childIndex(key)]
	}
	// locate returns the range of entries with this key, which is empty if the key is absent.
	if from, to := n.page.locate(key); from < to {
		return n.storedRowAt(from), true
	}
	return storedRow{}, false
}

// ascend calls yield, in ascending order, for each entry whose key is not less than start. If yield
// returns false, ascend stops and returns false.
func (n *btreeNode) ascend(start string, yield func([]byte, storedRow) bool) bool {
	if n.children != nil {
		for _, child := range n.children[n.childIndex(start):] {
			if !child.ascend(start, yield) {
				return false
			}
			start = "" // the remaining children contain only greater keys, and need no search
		}
		return true
	}

	i := 0
	if start != "" {
		i, _ = n.page.locate(start)
	}
	for ; i < n.page.count(); i++ {
		if !yield(n.page.key(i), n.storedRowAt(i)) {
			return false
		}
	}
	return true
}

// withEntry returns the root of a new tree in which key maps to value, and the row that key had
// before, if any. The bytes of a packed value are copied.
func (n *btreeNode) withEntry(key string, value storedRow) (*btreeNode, storedRow) {
	root, old := n.replaceEntry(key, btreeEntry{key: []byte(key), storedRow: value})
	if root.isOverfull() {
		// The tree grows by one level: the two halves become the children of a new root.
		root = newBtreeNode(root.split(nil /* lowerBound */))
	}
	return root, old
}

// withoutEntry returns the root of a new tree that does not contain key, and the row that key had
// before, if any.
func (n *btreeNode) withoutEntry(key string) (*btreeNode, storedRow) {
	root, old := n.replaceEntry(key) // without a replacement, this removes the entry
	for len(root.children) == 1 {
		root = root.children[0]
	}
	return root, old
}

// replaceEntry returns a copy of the subtree n in which the entry for key is set to replacement, or
// removed if there is no replacement. At most one replacement may be given. It also returns the row
// that key had before, if any. The caller must handle a result that is overfull or empty.
func (n *btreeNode) replaceEntry(key string, replacement ...btreeEntry) (next *btreeNode, old storedRow) {
	if n.children == nil {
		from, to := n.page.locate(key)
		if from < to {
			old = n.storedRowAt(from)
		}
		return n.splice(from, to, replacement...), old
	}

	i := n.childIndex(key)
	child, old := n.children[i].replaceEntry(key, replacement...)
	switch {
	case child == emptyTree:
		return n.splice(i, i+1), old // remove the child
	case len(replacement) > 0 && child.isOverfull():
		// Split only when a row is written. A removal can meet an overfull child too, because a leaf
		// with large rows may remain overfull after a split. Splitting that leaf would add an entry to
		// its parent and could overfill the root, which withoutEntry does not handle.
		return n.splice(i, i+1, child.split(n.page.key(i))...), old
	}
	// The keys of n are unchanged, so the copy can share its page.
	next = &btreeNode{page: n.page, children: slices.Clone(n.children)}
	next.children[i] = child
	return next, old
}

// isOverfull reports whether n needs to be split. A leaf with a single row cannot be split, however
// large it is.
func (n *btreeNode) isOverfull() bool {
	if n.page.count() > maxBtreeEntries {
		return true
	}
	isLeaf := n.children == nil
	return isLeaf && n.page.count() > 1 && len(n.page) > maxLeafBytes
}

// split divides the entries of n between two new nodes, and returns the two entries that replace n
// in its parent. lowerBound is the key that n has in its parent, or nil if n is a root.
func (n *btreeNode) split(lowerBound []byte) []btreeEntry {
	half := n.page.count() / 2
	lower := n.splice(half, n.page.count()) // removes the upper half
	upper := n.splice(0, half)              // removes the lower half
	return []btreeEntry{{key: lowerBound, child: lower}, {key: n.page.key(half), child: upper}}
}

// splice returns a copy of n in which the entries in the range [from, to) are replaced by the given
// entries. If no entry remains, it returns emptyTree. Splicing entries into emptyTree creates a
// leaf or an inner node, depending on whether they have children.
func (n *btreeNode) splice(from, to int, entries ...btreeEntry) *btreeNode {
	count := n.page.count() - (to - from) + len(entries)
	if count == 0 {
		return emptyTree
	}
	next := &btreeNode{page: n.page.splice(from, to, entries)}

	isInner := n.children != nil || (len(entries) > 0 && entries[0].child != nil)
	if isInner {
		next.children = copyWithGap(n.children, from, to, count)
		for i := range entries {
			next.children[from+i] = entries[i].child
		}
		return next
	}

	addsDecodedRow := slices.ContainsFunc(entries, func(e btreeEntry) bool { return e.decoded != nil })
	if n.decodedRows != nil || addsDecodedRow {
		next.decodedRows = copyWithGap(n.decodedRows, from, to, count)
		for i := range entries {
			next.decodedRows[from+i] = entries[i].decoded
		}
	}
	return next
}

// copyWithGap returns a new slice of length count that begins with old[:from] and ends with
// old[to:]. The elements between them are zero. If old is nil, all elements are zero.
func copyWithGap[T comparable](old []T, from, to, count int) []T {
	next := make([]T, count)
	if old != nil {
		copy(next, old[:from])
		copy(next[count-len(old[to:]):], old[to:])
	}
	return next
}
