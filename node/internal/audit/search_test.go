package audit

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// filed writes the records that a state has forgotten, but for some segments.
func filed(t testing.TB, state chain, without ...uint64) *FileStore {
	files := &FileStore{Node: localtest.New(t)}
	for segment := uint64(0); segment*segmentSize < state.forgotten; segment++ {
		var content []byte
		for _, r := range state.records[segment*segmentSize:][:segmentSize] {
			line, _ := json.Marshal(auditLine{RecordToWire(r), r.Previous.String()})
			content = append(append(content, line...), '\n')
		}
		if !slices.Contains(without, segment) {
			if err := files.Node.Files().Write(segmentFile(segment), content); err != nil {
				t.Fatal(err)
			}
		}
	}
	return files
}

// plainRecords are a second apart, and not chained.
func plainRecords(count int, forgotten uint64) chain {
	state := chain{forgotten: forgotten}
	for i := range count {
		state.records = append(state.records, &fsm.AuditRecord{Seq: uint64(i + 1), Time: 1e12 + int64(i)*1000, Action: "sharing proven"})
	}
	return state
}

// searchAll follows the pages of a query.
func searchAll(t testing.TB, files *FileStore, state chain, q api.AuditQuery, bearers ...string) (found []uint64, gaps []api.AuditGap, pages int) {
	f, err := ParseFilter(fsm.New().State(), &q)
	if err != nil {
		t.Fatal(err)
	}
	for f.fingerprints = bearers; ; {
		page := files.Search(state, &q, f)
		if pages++; len(page.Records) > q.Limit {
			t.Fatalf("%d records in a page of %d", len(page.Records), q.Limit)
		}
		for _, r := range page.Records {
			found = append(found, r.Seq)
		}
		if gaps = append(gaps, page.Missing...); page.Next == 0 {
			return found, gaps, pages
		}
		if q.Newest {
			q.Before = page.Next
		} else {
			q.After = page.Next
		}
	}
}

func TestSearchFindsTheSameInFilesAndState(t *testing.T) {
	state, alice := plainRecords(2600, 1500), dkek.Fingerprint{0xa1, 0x1c, 0xe0, 0x01}
	for _, base := range []int{995, 1495} { // across the end of a file, and from a file into the state
		for i, r := range []fsm.AuditRecord{
			1: {Action: "key create", Target: "release", Actor: fsm.Actor{Who: alice}},
			2: {Action: "key rotate", Target: "release@2", Detail: "\tactor_name=alice", Actor: fsm.Actor{Who: dkek.Fingerprint{2}}},
			3: {Action: "key create", Target: "release-2", Detail: "\tactor_name=bob\tlabel=\"actor_name=alice\"", Actor: fsm.Actor{Who: alice}},
			4: {Action: "client add", Target: "release", Detail: "key=release actor_name=alice"},
			5: {Action: "ceremony open", Detail: "\tactor_name=a\tasker=alice:" + alice.String() + "\tkey=release"},
			6: {Action: "ceremony approve", Detail: "\tactor_name=bob\tasker=alice:" + alice.String() + "\tkey=release"},
			7: {Action: "audit more", Target: "release", Detail: "\tof_action=key.labels"},
		} {
			if r.Seq, r.Time = uint64(base+i), state.records[base+i-1].Time; i > 0 {
				state.records[base+i-1] = &r
			}
		}
	}
	state.records[2500].Time = state.records[9].Time // a recovery has set the time back
	at := func(seq int) string { return time.UnixMilli(state.records[seq-1].Time).Format(time.RFC3339) }
	both := func(offsets ...uint64) (list []uint64) {
		for _, base := range []uint64{995, 1495} {
			for _, i := range offsets {
				list = append(list, base+i)
			}
		}
		return list
	}
	files := filed(t, state)
	for q, want := range map[api.AuditQuery][]uint64{
		{Key: "release"}:                        both(1, 2, 5, 6, 7),
		{Actor: "alice"}:                        both(1, 2, 5),
		{Actor: "A11CE001"}:                     both(1, 3, 5),
		{Kind: "key"}:                           both(1, 2, 3, 7),
		{Kind: "key.create,client"}:             both(1, 3, 4),
		{Kind: "key.cre"}:                       nil,
		{Kind: "ceremony", Actor: "bob"}:        both(6),
		{Since: at(9), Until: at(11)}:           {9, 10, 2501},
		{After: 998, Before: 1002}:              {999, 1000, 1001},
		{After: 2598}:                           {2599, 2600},
		{After: 1<<64 - 1}:                      nil,
		{Key: "release", Since: at(1501)}:       {1501, 1502},
		{Kind: "audit.more", Before: 1<<64 - 1}: both(7),
	} {
		var bearers []string
		if q.Actor == "alice" {
			bearers = []string{alice.String()}
		}
		for _, q.Limit = range []int{2, 1000} {
			for _, q.Newest = range []bool{false, true} {
				got, gaps, _ := searchAll(t, files, state, q, bearers...)
				if q.Newest {
					slices.Reverse(got)
				}
				if !slices.Equal(got, want) || gaps != nil {
					t.Errorf("%+v: %v without %v, want %v", q, got, gaps, want)
				}
			}
		}
	}
}

func TestSearchIsBoundedAndNamesWhatIsMissing(t *testing.T) {
	const count = maxSearched + 4*segmentSize
	state := plainRecords(count, count-1000)
	state.records[0].Action = "cluster init"
	files := filed(t, state, 3, 4)
	for _, newest := range []bool{false, true} {
		found, gaps, pages := searchAll(t, files, state, api.AuditQuery{Kind: "cluster", Newest: newest, Limit: 10})
		if got := fmt.Sprint(found, gaps, pages); got != "[1] [{3001 5000}] 2" {
			t.Errorf("newest %v: found, missing and pages are %s", newest, got)
		}
	}
}

func TestMalformedFiltersAreRefused(t *testing.T) {
	for _, q := range []api.AuditQuery{{Since: "2h"}, {Until: "2026-01-05"}, {Actor: "a b"}, {Key: "k@2"}, {Kind: "key,"}, {Kind: "key create"}} {
		if _, err := ParseFilter(fsm.New().State(), &q); err == nil {
			t.Errorf("%+v is accepted", q)
		}
	}
}

// BenchmarkSearch is one request that finds nothing.
func BenchmarkSearch(b *testing.B) {
	state := plainRecords(maxSearched+1000, maxSearched)
	files := filed(b, state)
	for b.Loop() {
		files.Search(state, &api.AuditQuery{Limit: 100}, Filter{since: time.UnixMilli(2e12)})
	}
}
