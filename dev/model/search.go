package model

import (
	"fmt"
	"hash/maphash"
	"slices"
)

// Model is a system whose states can be searched. States should be equal if the same
// can follow from them: otherwise the search visits more states than necessary.
type Model[S comparable, A fmt.Stringer] interface {
	Start() S
	// Next returns all that can happen in a state, with the state after it.
	Next(S) []Step[S, A]
	// Broken names the properties that a step violates, or the state after it.
	Broken(before S, step Step[S, A]) []Property
}

// Progressing is a model in which everything that has begun must come to an end.
// [Search] checks that too.
type Progressing[S comparable, A fmt.Stringer] interface {
	// Waits reports whether something is under way that has to end without help.
	Waits(S) bool
	// Unaided reports whether a step needs no people, no fault and no passing of time.
	Unaided(A) bool
}

// Progress is the property of a [Progressing] model.
const Progress Property = "progress: a ceremony ends without help if everybody who is needed takes part"

// Step is an action with the state after it.
type Step[S comparable, A fmt.Stringer] struct {
	Action A
	After  S
}

// Property is a sentence that has to hold in every state.
type Property string

// violations collects the properties that do not hold.
type violations []Property

func (v *violations) addUnless(holds bool, p Property) {
	if !holds {
		*v = append(*v, p)
	}
}

// Result is what a search found.
type Result[A fmt.Stringer] struct {
	States, Steps int
	// Complete reports whether all states were searched. If not, the absence of
	// violations means nothing.
	Complete bool
	Broken   []Violation[A]
}

// Violation is a property that does not hold, with a shortest path to a state where
// it does not.
type Violation[A fmt.Stringer] struct {
	Property Property
	Trace    []A
}

func (v Violation[A]) String() string {
	text := "does not hold: " + string(v.Property)
	for i, action := range v.Trace {
		text += fmt.Sprintf("\n%4d %v", i+1, action)
	}
	return text
}

// Search goes through all states of a model breadth first, and stops at a limit.
func Search[S comparable, A fmt.Stringer](m Model[S, A], limit int) Result[A] {
	s := &search[S, A]{model: m, seed: maphash.MakeSeed(), slots: make([]uint32, 1<<12)}
	s.add(m.Start(), 0)
	var result Result[A]
	for at := uint32(0); int(at) < s.count && s.count <= limit; at++ {
		before := *s.state(at)
		for _, step := range m.Next(before) {
			result.Steps++
			s.add(step.After, at)
			for _, p := range m.Broken(before, step) {
				if !slices.ContainsFunc(result.Broken, func(v Violation[A]) bool { return v.Property == p }) {
					result.Broken = append(result.Broken, Violation[A]{p, append(s.trace(at), step.Action)})
				}
			}
		}
	}
	result.States, result.Complete = s.count, s.count <= limit
	if p, ok := m.(Progressing[S, A]); ok && result.Complete {
		if at, stuck := s.findStuck(p); stuck {
			result.Broken = append(result.Broken, Violation[A]{Progress, s.trace(at)})
		}
	}
	return result
}

// search has the states in the order in which they were found, and a hash table of them.
type search[S comparable, A fmt.Stringer] struct {
	model   Model[S, A]
	seed    maphash.Seed
	chunks  [][]S
	count   int
	parents []uint32 // the state before each
	slots   []uint32 // 1 + the number of a state, or 0
}

const chunkSize = 1 << 14

func (s *search[S, A]) state(at uint32) *S { return &s.chunks[at/chunkSize][at%chunkSize] }

// find returns where a state is in the table, or where it belongs.
func (s *search[S, A]) find(state *S) (slot uint64, found bool) {
	last := uint64(len(s.slots) - 1)
	for slot = maphash.Comparable(s.seed, *state) & last; s.slots[slot] != 0; slot = (slot + 1) & last {
		if *s.state(s.slots[slot] - 1) == *state {
			return slot, true
		}
	}
	return slot, false
}

func (s *search[S, A]) add(state S, from uint32) {
	slot, found := s.find(&state)
	if found {
		return
	}
	if s.count%chunkSize == 0 {
		s.chunks = append(s.chunks, make([]S, 0, chunkSize))
	}
	last := &s.chunks[len(s.chunks)-1]
	*last, s.parents = append(*last, state), append(s.parents, from)
	s.count++
	s.slots[slot] = uint32(s.count)
	if 3*s.count > 2*len(s.slots) {
		s.grow()
	}
}

func (s *search[S, A]) grow() {
	s.slots = make([]uint32, 2*len(s.slots))
	last := uint64(len(s.slots) - 1)
	for at := range uint32(s.count) {
		slot := maphash.Comparable(s.seed, *s.state(at)) & last
		for s.slots[slot] != 0 {
			slot = (slot + 1) & last
		}
		s.slots[slot] = at + 1
	}
}

// trace returns a shortest path to a state.
func (s *search[S, A]) trace(at uint32) []A {
	var actions []A
	for at != 0 {
		from := s.parents[at]
		steps := s.model.Next(*s.state(from))
		i := slices.IndexFunc(steps, func(step Step[S, A]) bool { return step.After == *s.state(at) })
		actions, at = append(actions, steps[i].Action), from
	}
	slices.Reverse(actions)
	return actions
}

// findStuck finds a state in which something waits and from which no unaided steps lead
// to a state in which nothing does.
func (s *search[S, A]) findStuck(m Progressing[S, A]) (uint32, bool) {
	ends := make([]bool, s.count)
	for at := range ends {
		ends[at] = !m.Waits(*s.state(uint32(at)))
	}
	for again := true; again; {
		again = false
		for at := s.count - 1; at >= 0; at-- { // most steps lead to states that were found later
			if !ends[at] && s.leadsTo(m, ends, uint32(at)) {
				ends[at], again = true, true
			}
		}
	}
	at := slices.Index(ends, false)
	return uint32(max(at, 0)), at >= 0
}

func (s *search[S, A]) leadsTo(m Progressing[S, A], ends []bool, at uint32) bool {
	for _, step := range s.model.Next(*s.state(at)) {
		if !m.Unaided(step.Action) {
			continue
		}
		if slot, _ := s.find(&step.After); ends[s.slots[slot]-1] {
			return true
		}
	}
	return false
}
