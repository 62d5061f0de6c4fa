package model

import (
	"iter"
	"math/bits"
)

// Node is a machine that is or was a member; the first one prints as A.
type Node uint8

func (n Node) String() string { return string(rune('A' + n)) }

// Nodes is a set of nodes.
type Nodes uint8

// MaxNodes is how many nodes a model can have.
const MaxNodes = 5

// NodesOf returns the set of these nodes.
func NodesOf(list ...Node) (set Nodes) {
	for _, n := range list {
		set |= 1 << n
	}
	return set
}

// First returns the set of the first n nodes.
func First(n int) Nodes { return 1<<n - 1 }

// Has reports whether a node is in the set.
func (s Nodes) Has(n Node) bool { return s>>n&1 == 1 }

// Len counts the nodes.
func (s Nodes) Len() int { return bits.OnesCount8(uint8(s)) }

// Contains reports whether all of the others are in the set.
func (s Nodes) Contains(others Nodes) bool { return others&^s == 0 }

// All yields the nodes in their order.
func (s Nodes) All() iter.Seq[Node] {
	return func(yield func(Node) bool) {
		for n := range Node(MaxNodes) {
			if s.Has(n) && !yield(n) {
				return
			}
		}
	}
}

// lowest returns the set of the first n nodes in the set.
func (s Nodes) lowest(n int) (first Nodes) {
	for node := range s.All() {
		if first.Len() < n {
			first |= NodesOf(node)
		}
	}
	return first
}

func (s Nodes) String() string {
	if s == 0 {
		return "nobody"
	}
	text := ""
	for n := range s.All() {
		text += n.String()
	}
	return text
}
