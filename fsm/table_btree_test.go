package fsm

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"weak"
)

// treeModel is a tree, and a map that has had the same writes.
type treeModel struct {
	tree *btreeNode
	want map[string]storedRow
}

func sameRecord(a, b storedRow) bool {
	return a.exists() == b.exists() && a.decoded == b.decoded && bytes.Equal(a.packed, b.packed)
}

func modelKey(n int) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf("%09d", n) + strings.Repeat("\xff", n%3*n%40)
}

func randomRecord(random *rand.Rand) storedRow {
	size := random.IntN(300)
	switch n := random.IntN(400); {
	case n == 0:
		size = 70_000
	case n < 5:
		size = random.IntN(2 * maxLeafBytes)
	case n < 25:
		return storedRow{decoded: &requestRow{}}
	}
	return storedRow{packed: bytes.Repeat(fmt.Appendf(nil, "%08x", random.Uint32()), size/8)}
}

// write removes the key if the record is zero.
func (m *treeModel) write(t *testing.T, key string, x storedRow) {
	var old storedRow
	want := m.want[key]
	if x.exists() {
		m.tree, old = m.tree.withEntry(key, x)
		m.want[key] = x
	} else {
		m.tree, old = m.tree.withoutEntry(key)
		delete(m.want, key)
	}
	if !sameRecord(old, want) {
		t.Errorf("%q: another record was replaced", key)
	}
}

func (m *treeModel) check(t *testing.T, from string) {
	keys := slices.Sorted(maps.Keys(m.want))
	for _, key := range append(keys, from, from+"\x00") {
		if x, ok := m.tree.find(key); ok != x.exists() || !sameRecord(x, m.want[key]) {
			t.Errorf("%q: another record was found", key)
			return
		}
	}
	for from, most := range map[string]int{from: 100, "": len(keys) + 1} {
		var got []string
		m.tree.ascend(from, func(key []byte, x storedRow) bool {
			got = append(got, string(key))
			return sameRecord(x, m.want[string(key)]) && len(got) < most
		})
		if at, _ := slices.BinarySearch(keys, from); !slices.Equal(got, keys[at:min(at+most, len(keys))]) {
			t.Errorf("from %q: got other keys", from)
		}
	}
}

// The tree is filled at random, emptied and filled again from both ends, and now and then built anew. Meanwhile other
// goroutines write to its earlier versions, as Validate does. No version ever changes.
func TestTreeAgreesWithAMap(t *testing.T) {
	const keys = 2500
	for seed := range uint64(2) {
		random := rand.New(rand.NewPCG(seed, 0))
		m := treeModel{emptyTree, map[string]storedRow{}}
		var earlier []treeModel
		var others sync.WaitGroup
		anywhere, up := func(int) int { return random.IntN(keys) }, func(i int) int { return i }
		down := func(i int) int { return keys - 1 - i }
		for _, phase := range []struct {
			place       func(int) int
			steps, puts int // puts of 10 writes
		}{
			{anywhere, 2 * keys, 9}, {up, keys / 2, 0}, {down, keys, 10}, {down, keys / 2, 0}, {up, keys, 10},
			{anywhere, 3 * keys, 0}, {anywhere, keys, 7}, {up, keys, 0},
		} {
			for i := range phase.steps {
				var x storedRow
				if random.IntN(10) < phase.puts {
					x = randomRecord(random)
				}
				if m.write(t, modelKey(phase.place(i)), x); t.Failed() {
					break
				}
				if i%600 > 0 {
					continue
				}
				earlier = append(earlier, treeModel{m.tree, maps.Clone(m.want)})
				branch, own := treeModel{m.tree, maps.Clone(m.want)}, rand.New(rand.NewPCG(seed, random.Uint64()))
				others.Go(func() {
					for range 50 {
						branch.write(t, modelKey(own.IntN(keys)), randomRecord(own))
					}
					branch.check(t, modelKey(own.IntN(keys)))
				})
			}
			if seed%2 == 1 {
				var sorter sortingBtreeBuilder
				for key, x := range m.want {
					sorter.add(key, x)
				}
				m.tree, _ = sorter.finish()
			}
		}
		others.Wait()
		for _, version := range earlier {
			version.check(t, modelKey(random.IntN(keys)))
		}
		if m.tree != emptyTree {
			t.Errorf("seed %d: nodes are left", seed)
		}
		if !slices.ContainsFunc(earlier, func(m treeModel) bool { _, depth := leafOf(m.tree, ""); return depth > 2 }) {
			t.Errorf("seed %d: no inner node was split", seed)
		}
	}
}

func leafOf(n *btreeNode, key string) (leaf *btreeNode, depth int) {
	for depth = 1; n.children != nil; depth++ {
		n = n.children[n.childIndex(key)]
	}
	return n, depth
}

// The blob of a destroyed version is in such a page.
func TestAReplacedPageIsFreed(t *testing.T) {
	var replaced []weak.Pointer[byte]
	n, _ := emptyTree.withEntry("", storedRow{packed: make([]byte, 500)})
	for i := range 400 {
		key := modelKey(i % 200)
		leaf, _ := leafOf(n, key)
		replaced = append(replaced, weak.Make(&leaf.page[0]))
		n, _ = n.withEntry(key, storedRow{packed: make([]byte, 500)})
	}
	runtime.GC()
	if i := slices.IndexFunc(replaced, func(p weak.Pointer[byte]) bool { return p.Value() != nil }); i >= 0 {
		t.Errorf("the page from before write %d is still in memory", i)
	}
	runtime.KeepAlive(n)
}
