package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
)

func restored(v *View) (*View, error) {
	var snapshot bytes.Buffer
	if _, err := v.Snapshot().WriteTo(&snapshot); err != nil {
		return nil, err
	}
	return readSnapshot(&snapshot, nil)
}

// Tables contain what was put and not removed, in both orders and also after a restore. A view keeps showing
// the same rows, whether the writes after it were kept or dropped.
func TestTablesKeepWhatACopyShows(t *testing.T) {
	type kept struct {
		shown *View
		want  map[RequestID]*requestRow
	}
	random := rand.New(rand.NewPCG(1, 2))
	now := kept{emptyView(), map[RequestID]*requestRow{}}
	var all []kept
	for step := range 2000 {
		writes, want := newTxn(now.shown, 0, Command{}), maps.Clone(now.want)
		for range 1 + random.IntN(9) {
			// There are few IDs, so that rows are replaced by rows with another second key.
			r := &requestRow{ID: RequestID{byte(random.IntN(4)), byte(random.IntN(256))}, Index: random.Uint64N(50)}
			if random.IntN(5) == 0 {
				r.Code, r.Message = Conflict, "this row is not packed"
			}
			if random.IntN(10) < 3+4*(step/400%2) {
				writes.removeRow(r)
				delete(want, r.ID)
			} else {
				writes.putRow(r)
				want[r.ID] = r
			}
		}
		if random.IntN(4) > 0 {
			now = kept{writes.commit(), want}
		}
		if step%20 == 0 {
			all = append(all, now)
		}
		if step%200 == 0 {
			var err error
			if now.shown, err = restored(now.shown); err != nil { // it compares counts and sums
				t.Fatalf("step %d: %v", step, err)
			}
		}
	}
	for i, k := range all {
		for by, key := range []func(r *requestRow) string{byPrimaryKey: (*requestRow).primaryKey, bySecondaryKey: (*requestRow).secondaryKey} {
			want := slices.SortedFunc(maps.Values(k.want), func(a, b *requestRow) int { return strings.Compare(key(a), key(b)) })
			got := slices.Collect(scanRows[*requestRow](k.shown, TableRequests, keyOrder(by), ""))
			if !reflect.DeepEqual(got, want) {
				t.Fatalf("view %d, order %d: its %d rows are not the %d that it had", i, by, len(got), len(want))
			}
		}
	}
}

// These snapshots have the right checksum and digest.
func TestRestoreChecksBothOrders(t *testing.T) {
	twice, swapped := newTxn(emptyView(), 0, Command{}), newTxn(emptyView(), 0, Command{})
	for i := range 100 {
		twice.putRow(&Key{ID: KeyID{byte(i % 99)}, Name: fmt.Sprint(i)})
		swapped.putRow(&Key{ID: KeyID{byte(i)}, Name: fmt.Sprint(i)})
	}
	swapped.tables.put(TableKeys, byPrimaryKey, "last", swapped.tables.remove(TableKeys, byPrimaryKey, "0"))
	for want, state := range map[string]*txn{"duplicate secondary key": twice, "out of order": swapped} {
		if _, err := restored(state.commit()); !errors.Is(err, ErrCorruptSnapshot) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestRestoreBuildsListsAndCensus(t *testing.T) {
	writes := newTxn(emptyView(), 0, Command{})
	member := &Member{Added: 100}
	writes.putRow(member)
	for i := range 250 {
		id, labels := KeyID{byte(i)}, []Label{{"a", "b=c"}, {"a=b", "c"}, {"n", fmt.Sprint(i % 3)}} // two share a list
		if i%11 > 0 {
			writes.putRow(&Key{ID: id, Name: fmt.Sprint(i), Labels: labels[i%4:], Policy: KeyPolicy{Copies: i % 3}})
		}
		for n := range uint64(i % 4) {
			writes.putRow(&Version{Key: id, N: n, Request: RequestID{byte(n), byte(i)}, State: VersionState(1 + i%5)})
		}
		writes.putRow(&Coverage{Key: id, N: uint64(i % 3), Holdings: []Holding{{member.ID, uint64(i)}}})
	}
	before := writes.commit()
	after, err := restored(before)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(CheckDerived(before), CheckDerived(after)); err != nil {
		t.Error(err)
	}
}
