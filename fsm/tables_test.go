package fsm

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// Tables contain what was put and not removed, in both orders. A copy keeps showing
// the same rows, whether the writes after it were kept or dropped.
func TestTablesKeepWhatACopyShows(t *testing.T) {
	type kept struct {
		shown tables
		want  map[RequestID]*request
	}
	random := rand.New(rand.NewPCG(1, 2))
	now := kept{newTables(), map[RequestID]*request{}}
	var all []kept
	for step := range 2000 {
		next := kept{now.shown, maps.Clone(now.want)}
		next.shown.clone(TableRequests)
		for range 1 + random.IntN(9) {
			// There are few IDs, so that rows are replaced by rows with another
			// second key. Steps that mostly put alternate with steps that mostly
			// remove, so that nodes split and merge.
			r := &request{ID: RequestID{byte(random.IntN(4)), byte(random.IntN(256))}, Index: random.Uint64()}
			old, there := next.want[r.ID]
			if random.IntN(10) < 3+4*(step/400%2) {
				if there {
					next.shown.remove(TableRequests, next.shown.find(TableRequests, bySecond, old.second()))
					delete(next.want, r.ID)
				}
				continue
			}
			replaced := next.shown.put(TableRequests, newRecord(r, ""))
			if (replaced != nil) != there || there && replaced.row != row(old) {
				t.Fatalf("step %d: put in place of another row than the one with its key", step)
			}
			next.want[r.ID] = r
		}
		if random.IntN(4) > 0 {
			now = next
		}
		if step%20 == 0 {
			all = append(all, now)
		}
	}
	for i, k := range all {
		for by, key := range []func(r *request) string{byKey: (*request).key, bySecond: (*request).second} {
			want := slices.SortedFunc(maps.Values(k.want), func(a, b *request) int { return strings.Compare(key(a), key(b)) })
			var got []*request
			for r := range k.shown.from(TableRequests, order(by), "") {
				got = append(got, r.row.(*request))
			}
			if !slices.Equal(got, want) {
				t.Fatalf("copy %d of %d, order %d: it shows %d rows that are not the %d that it had", i, len(all), by, len(got), len(want))
			}
		}
	}
}
