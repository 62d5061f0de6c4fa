package replog

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
)

// FuzzLogRecords: an entry of the log is read only with its own checksum, a vote is read as it was
// written, and a snapshot without an index is refused.
func FuzzLogRecords(f *testing.F) {
	entry := &raft.Log{Index: 3, Term: 2, Data: []byte("command")}
	f.Add(entry.Index, entry.Term, uint8(entry.Type), entry.Data, entryChecksum(entry), []byte("\x00\x00\x00\x00\x00\x00\x00\x07node"),
		[]byte(`{"Version":1,"ID":"x","Index":5,"Term":2}`))
	f.Add(uint64(0), uint64(0), uint8(9), []byte{}, []byte{}, []byte("short"), []byte("null"))
	f.Fuzz(func(t *testing.T, index, term uint64, kind uint8, data, sum, vote, meta []byte) {
		store := raft.NewInmemStore()
		entry := &raft.Log{Index: index, Term: term, Type: raft.LogType(kind), Data: data, Extensions: sum}
		if err := store.StoreLog(entry); err != nil {
			t.Fatal(err)
		}
		want := bytes.Equal(sum, entryChecksum(entry))
		log := &ChecksummedLog{LogStore: store, path: "log.db"}
		var got raft.Log
		err := log.GetLog(index, &got)
		var damaged *DamagedLogError
		if (err == nil) != want ||
			err != nil && (!errors.As(err, &damaged) || got.Data != nil || !strings.Contains(err.Error(), fmt.Sprintf("entry %d", index))) {
			t.Fatalf("%+v is read as %+v: %v", entry, got, err)
		}

		votes := &voteStore{StableStore: store, writes: new(writeTimer)}
		store.Set([]byte(keyVote), vote)
		cast, candidate, err := votes.loadVote()
		if (err == nil) != (len(vote) >= 8) {
			t.Fatalf("%x is the vote for %x in term %d: %v", vote, candidate, cast, err)
		}
		if err == nil && cast != 0 {
			votes.SetUint64([]byte(keyVoteTerm), cast)
			votes.Set([]byte(keyVoteCandidate), candidate)
			if again, _ := store.Get([]byte(keyVote)); !bytes.Equal(again, vote) {
				t.Fatalf("%x became %x", vote, again)
			}
		}

		if m, err := parseSnapshotMeta(meta, "1-2-3"); err == nil && (m.Term != 1 || m.Index != 2) {
			t.Fatalf("%q describes a snapshot", meta)
		}
	})
}
