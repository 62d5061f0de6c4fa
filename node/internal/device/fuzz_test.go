package device

import (
	"bytes"
	"encoding/json"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// FuzzParseTag: a tag that can be read is written again with the same bytes.
func FuzzParseTag(f *testing.F) {
	f.Add(ObjectTag{fsm.RequestID{1}, 2, 3}.Bytes())
	f.Add(make([]byte, tagSize))
	f.Fuzz(func(t *testing.T, in []byte) {
		tag, ok := parseTag(in)
		if ok && !bytes.Equal(tag.Bytes(), in) {
			t.Fatalf("%x became %x", in, tag.Bytes())
		}
	})
}

// FuzzParseRuns: no file makes the runs overlap or run backwards.
func FuzzParseRuns(f *testing.F) {
	f.Add([]byte(`{"format":1,"serial":"A","runs":[[1,64],[70,80]]}`))
	f.Add([]byte(`{"format":1,"runs":[[5,1]]}`))
	f.Fuzz(func(t *testing.T, in []byte) {
		runs, err := parseReservation(in)
		if err != nil {
			return
		}
		last := hsm.Slot(0)
		for _, run := range runs.Runs {
			if run[0] <= last || run[1] < run[0] {
				t.Fatalf("runs out of order: %v", runs.Runs)
			}
			last = run[1]
		}
	})
}

func FuzzRejected(f *testing.F) {
	seed, _ := json.Marshal(rejectedPINsRecord{Format: 1, SealedKey: []byte{1}, Attempts: []pinAttempt{{Kind: UserPINKind}}})
	f.Add(seed)
	f.Fuzz(func(t *testing.T, content []byte) {
		if record, err := parseRejectedPINs(content); err == nil && record.Format != 1 {
			t.Error("another format is read")
		}
	})
}
