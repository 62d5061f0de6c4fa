package fsm

import (
	"slices"
	"sync/atomic"
)

// btreeNode is a node of a persistent B+tree. It is never changed: a write returns a new root, which shares all nodes but
// those on the path to the entry. Only a root can be empty.
type btreeNode struct {
	// In an inner node, a key is the lower bound of its child. The first one is not used.
	page        btreePage
	children    []*btreeNode // nil in a leaf
	decodedRows []row        // of a leaf's records; may be nil if all are packed

	allImported atomic.Bool // a cache for the table of versions: see tree.walkGeneratedVersions
}

// btreeEntry is a key with its record in a leaf, or with its child in an inner node.
type btreeEntry struct {
	key []byte
	storedRow
	child *btreeNode
}

// A node is split when it exceeds these limits. See DESIGN.md.
const (
	maxBtreeEntries = 32
	maxLeafBytes    = 8192
)

var emptyTree = &btreeNode{page: btreePage{pageOffsetSize, 0, 0, 0}}

func (n *btreeNode) storedRowAt(i int) storedRow {
	if n.decodedRows != nil && n.decodedRows[i] != nil {
		return storedRow{decoded: n.decodedRows[i]}
	}
	return storedRow{packed: n.page.value(i)}
}

func (n *btreeNode) childIndex(key string) int { return n.page.upperBound(1, key) - 1 }

func (n *btreeNode) find(key string) (storedRow, bool) {
	for n.children != nil {
		n = n.children[n.childIndex(key)]
	}
	if from, to := n.page.locate(key); from < to {
		return n.storedRowAt(from), true
	}
	return storedRow{}, false
}

// ascend yields keys and records from a key on. It returns false if yield did.
func (n *btreeNode) ascend(from string, yield func([]byte, storedRow) bool) bool {
	if n.children != nil {
		for _, child := range n.children[n.childIndex(from):] {
			if !child.ascend(from, yield) {
				return false
			}
			from = ""
		}
		return true
	}
	i := 0
	if from != "" {
		i, _ = n.page.locate(from)
	}
	for ; i < n.page.count(); i++ {
		if !yield(n.page.key(i), n.storedRowAt(i)) {
			return false
		}
	}
	return true
}

// withEntry returns a tree that has a copy of the record under a key, and the record that was there.
func (n *btreeNode) withEntry(key string, x storedRow) (*btreeNode, storedRow) {
	next, old := n.replaceEntry(key, btreeEntry{key: []byte(key), storedRow: x})
	if next.isOverfull() {
		next = emptyTree.splice(0, 0, next.split(nil)...)
	}
	return next, old
}

// withoutEntry returns a tree that lacks a key, and the record that was there.
func (n *btreeNode) withoutEntry(key string) (*btreeNode, storedRow) {
	next, old := n.replaceEntry(key)
	for len(next.children) == 1 {
		next = next.children[0]
	}
	return next, old
}

// replaceEntry puts one entry or none in the place of a key. The node that it returns may be overfull or empty.
func (n *btreeNode) replaceEntry(key string, with ...btreeEntry) (next *btreeNode, old storedRow) {
	if n.children == nil {
		from, to := n.page.locate(key)
		if from < to {
			old = n.storedRowAt(from)
		}
		return n.splice(from, to, with...), old
	}
	i := n.childIndex(key)
	child, old := n.children[i].replaceEntry(key, with...)
	switch {
	case child == emptyTree:
		return n.splice(i, i+1), old
	case len(with) > 0 && child.isOverfull():
		return n.splice(i, i+1, child.split(n.page.key(i))...), old
	}
	next = &btreeNode{page: n.page, children: slices.Clone(n.children)}
	next.children[i] = child
	return next, old
}

func (n *btreeNode) isOverfull() bool {
	return n.page.count() > maxBtreeEntries || n.children == nil && n.page.count() > 1 && len(n.page) > maxLeafBytes
}

// split splits a node that has this lower bound, and returns the entries for its parent.
func (n *btreeNode) split(bound []byte) []btreeEntry {
	half := n.page.count() / 2
	return []btreeEntry{
		{key: bound, child: n.splice(half, n.page.count())},
		{key: n.page.key(half), child: n.splice(0, half)},
	}
}

// splice returns a node in which other entries replace a range.
func (n *btreeNode) splice(from, to int, with ...btreeEntry) *btreeNode {
	count := n.page.count() - (to - from) + len(with)
	if count == 0 {
		return emptyTree
	}
	next := &btreeNode{page: n.page.splice(from, to, with)}
	if n.children != nil || len(with) > 0 && with[0].child != nil {
		next.children = copyWithGap(n.children, from, to, count)
		for i := range with {
			next.children[from+i] = with[i].child
		}
	} else if n.decodedRows != nil || slices.ContainsFunc(with, func(e btreeEntry) bool { return e.decoded != nil }) {
		next.decodedRows = copyWithGap(n.decodedRows, from, to, count)
		for i := range with {
			next.decodedRows[from+i] = with[i].decoded
		}
	}
	return next
}

// copyWithGap returns count items that begin with old[:from] and end with old[to:]. All are nil if old is.
func copyWithGap[T comparable](old []T, from, to, count int) []T {
	next := make([]T, count)
	if old != nil {
		copy(next, old[:from])
		copy(next[count-len(old[to:]):], old[to:])
	}
	return next
}
