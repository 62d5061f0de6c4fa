package paged

import (
	"maps"
	"math/rand/v2"
	"testing"
)

func TestTableAgreesWithAMap(t *testing.T) {
	var table Table[uint32, int]
	want, random := map[uint32]int{}, rand.New(rand.NewPCG(1, 2))
	for i := range 5000 {
		n := random.Uint32N(4*pageSize) - pageSize // also the highest numbers
		value, present := want[n]
		if got := table.Get(n); (got != nil) != present || present && *got != value || table.Len() != len(want) {
			t.Fatalf("step %d: number %d or the length differs", i, n)
		}
		if random.IntN(2) == 0 {
			*table.Put(n), want[n] = i, i
		} else {
			table.Delete(n)
			delete(want, n)
		}
	}
	got := map[uint32]int{}
	for n, value := range table.All {
		table.Delete(n)
		got[n] = *value
	}
	if !maps.Equal(got, want) || len(table.pages) > 0 {
		t.Errorf("%v, want %v; %d pages are left", got, want, len(table.pages))
	}
}
