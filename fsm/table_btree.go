package fsm

import (
	"slices"
	"sync/atomic"
)

// tree is a node of a persistent B+tree. It is never changed: a write returns a new root, which shares all nodes but
// those on the path to the entry. Only a root can be empty.
type tree struct {
	// In an inner node, a key is the lower bound of its child. The first one is not used.
	page     page
	children []*tree // nil in a leaf
	rows     []row   // of a leaf's records; may be nil if all are packed

	allImported atomic.Bool // a cache for the table of versions: see tree.generated
}

// entry is a key with its record in a leaf, or with its child in an inner node.
type entry struct {
	key []byte
	record
	child *tree
}

// A node is split when it exceeds these limits. See DESIGN.md.
const (
	maxEntries   = 32
	maxLeafBytes = 8192
)

var emptyTree = &tree{page: page{offsetSize, 0, 0, 0}}

func (n *tree) record(i int) record {
	if n.rows != nil && n.rows[i] != nil {
		return record{row: n.rows[i]}
	}
	return record{packed: n.page.value(i)}
}

func (n *tree) childFor(key string) int { return n.page.above(1, key) - 1 }

func (n *tree) find(key string) (record, bool) {
	for n.children != nil {
		n = n.children[n.childFor(key)]
	}
	if from, to := n.page.locate(key); from < to {
		return n.record(from), true
	}
	return record{}, false
}

// ascend yields keys and records from a key on. It returns false if yield did.
func (n *tree) ascend(from string, yield func([]byte, record) bool) bool {
	if n.children != nil {
		for _, child := range n.children[n.childFor(from):] {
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
		if !yield(n.page.key(i), n.record(i)) {
			return false
		}
	}
	return true
}

// with returns a tree that has a copy of the record under a key, and the record that was there.
func (n *tree) with(key string, x record) (*tree, record) {
	next, old := n.replace(key, entry{key: []byte(key), record: x})
	if next.overfull() {
		next = emptyTree.splice(0, 0, next.halves(nil)...)
	}
	return next, old
}

// without returns a tree that lacks a key, and the record that was there.
func (n *tree) without(key string) (*tree, record) {
	next, old := n.replace(key)
	for len(next.children) == 1 {
		next = next.children[0]
	}
	return next, old
}

// replace puts one entry or none in the place of a key. The node that it returns may be overfull or empty.
func (n *tree) replace(key string, with ...entry) (next *tree, old record) {
	if n.children == nil {
		from, to := n.page.locate(key)
		if from < to {
			old = n.record(from)
		}
		return n.splice(from, to, with...), old
	}
	i := n.childFor(key)
	child, old := n.children[i].replace(key, with...)
	switch {
	case child == emptyTree:
		return n.splice(i, i+1), old
	case len(with) > 0 && child.overfull():
		return n.splice(i, i+1, child.halves(n.page.key(i))...), old
	}
	next = &tree{page: n.page, children: slices.Clone(n.children)}
	next.children[i] = child
	return next, old
}

func (n *tree) overfull() bool {
	return n.page.count() > maxEntries || n.children == nil && n.page.count() > 1 && len(n.page) > maxLeafBytes
}

// halves splits a node that has this lower bound, and returns the entries for its parent.
func (n *tree) halves(bound []byte) []entry {
	half := n.page.count() / 2
	return []entry{
		{key: bound, child: n.splice(half, n.page.count())},
		{key: n.page.key(half), child: n.splice(0, half)},
	}
}

// splice returns a node in which other entries replace a range.
func (n *tree) splice(from, to int, with ...entry) *tree {
	count := n.page.count() - (to - from) + len(with)
	if count == 0 {
		return emptyTree
	}
	next := &tree{page: n.page.splice(from, to, with)}
	if n.children != nil || len(with) > 0 && with[0].child != nil {
		next.children = around(n.children, from, to, count)
		for i := range with {
			next.children[from+i] = with[i].child
		}
	} else if n.rows != nil || slices.ContainsFunc(with, func(e entry) bool { return e.row != nil }) {
		next.rows = around(n.rows, from, to, count)
		for i := range with {
			next.rows[from+i] = with[i].row
		}
	}
	return next
}

// around returns count items that begin with old[:from] and end with old[to:]. All are nil if old is.
func around[T comparable](old []T, from, to, count int) []T {
	next := make([]T, count)
	if old != nil {
		copy(next, old[:from])
		copy(next[count-len(old[to:]):], old[to:])
	}
	return next
}
