package hostlog

import (
	"bytes"
	"crypto/sha256"
	"reflect"
	"testing"
)

// FuzzSection: whatever bytes a host gives as the custodians' section, a replica takes all of it
// or nothing, and no byte that the host wrote after it.
func FuzzSection(f *testing.F) {
	begun := begunReplica(f, 3)
	begun.Apply(3, []byte("again"))
	begun.Apply(4, []byte("kept"))
	for _, s := range []*section{
		begun.Snapshot().(*section), NewReplica().Snapshot().(*section),
		{state: bytes.NewReader(nil)}, {state: bytes.NewReader(make([]byte, pieceSize+1))},
		{state: bytes.NewReader(nil), missed: []missedEntry{{7, nil}, {7, nil}}},
	} {
		var written bytes.Buffer
		if _, err := s.WriteTo(&written); err != nil {
			f.Fatal(err)
		}
		f.Add(written.Bytes()[:written.Len()-sha256.Size])
	}
	f.Add([]byte(sectionMagic + "\x00\x01\x00\x01" + "a piece that is too large"))
	f.Add([]byte(sectionMagic + "\x00\x00\x00\x00" + "\x00\x00\x00\x0c" + "\x00\x00\x00\x00\x00\x00\x00\x01\xff\xff\xff\xff" + "\x00\x00\x00\x00"))
	f.Fuzz(func(t *testing.T, body []byte) {
		sum := sha256.Sum256(body) // the fuzzer would not find it
		from := bytes.NewReader(append(append(bytes.Clone(body), sum[:]...), "the host's"...))
		state, missed, err := readSection(from)
		if err == nil {
			if from.Len() != len("the host's") {
				t.Fatalf("%d bytes are left for the host", from.Len())
			}
			var again bytes.Buffer
			if _, err := (&section{state: bytes.NewReader(state), missed: missed}).WriteTo(&again); err != nil {
				t.Fatal(err)
			}
			if s, m, err := readSection(&again); err != nil || !bytes.Equal(s, state) || !reflect.DeepEqual(m, missed) {
				t.Fatalf("written again it is %x, %v: %v", s, m, err)
			}
		}
		r := begunReplica(t, 2)
		before := r.state.State().Digest()
		from.Seek(0, 0)
		if err := r.Restore(from); err != nil && (r.applyErr != nil || r.state.State().Digest() != before) {
			t.Fatalf("refused (%v), and yet changed: %v", err, r.applyErr)
		}
		r.Apply(r.state.AppliedIndex()+1, nil)
	})
}
