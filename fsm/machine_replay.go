package fsm

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
)

// Tail describes the commands after a snapshot, for [Machine.RestoreFor]. Its zero value has none.
type Tail struct {
	strings  map[uint32]bool // the checksums of all strings in them; a chance match only loads one more key
	needsAll bool
}

// namesItsKeys are the kinds that find keys only by a name, key ID or request ID in the command.
var namesItsKeys = []Kind{
	KindKeyCreate, KindKeyRotate, KindKeyRotateDue, KindKeyState, KindKeyMarkedState, KindKeyReasoned, KindKeyLabels,
	KindKeyDelete, KindKeyUndelete, KindDestroy, KindDestroyConfirm, KindCover, KindCoverReset, KindMemberReport,
	KindRecover, // it also finds the deletions and marks, which are always loaded
}

// Add notes an encoded command. Unless its kind is known to name its keys, all keys will be loaded.
func (t *Tail) Add(command []byte) {
	if len(command) < 2 || command[0] != EnvelopeFormat || !slices.Contains(namesItsKeys, Kind(command[1])) {
		t.needsAll = true
		return
	}
	t.addStrings(command[2:])
}

// addStrings notes the byte and text strings in CBOR.
func (t *Tail) addStrings(data []byte) {
	if t.strings == nil {
		t.strings = map[uint32]bool{}
	}
	for len(data) > 0 {
		major, n, head := data[0]>>5, uint64(data[0]&31), 1
		if n >= 24 { // the number follows, in 1, 2, 4 or 8 bytes
			head, n = min(1+1<<(n-24), len(data)), 0
			for _, b := range data[1:head] {
				n = n<<8 | uint64(b)
			}
		}
		if data = data[head:]; (major == 2 || major == 3) && n <= uint64(len(data)) {
			t.strings[crc32.ChecksumIEEE(data[:n])] = true
			if major == 3 { // a name also reaches the key of another spelling
				t.strings[crc32.ChecksumIEEE(bytes.ToLower(data[:n]))] = true
			}
			data = data[n:]
		}
	}
}

func (t *Tail) has(value []byte) bool { return t.strings[crc32.ChecksumIEEE(value)] }

// reaches reports whether the commands or a [Recover] can find a key by this row.
func (t *Tail) reaches(r row) bool {
	switch r := r.(type) {
	case *Key:
		return t.has([]byte(strings.ToLower(r.Name))) || t.has(r.ID[:])
	case *Version:
		return r.Mark != "" || r.State.Deleted() && r.State != Destroyed || t.has(r.Request[:])
	}
	return false
}

// RestoreFor is Restore for a new machine that then applies only the commands of the tail, and a [Recover].
// The keys that these cannot reach stay in the source. Counts, census, digest and snapshots are those of the whole
// state. A snapshot reads the source again, and fails if that has changed.
func (m *Machine) RestoreFor(tail Tail, source SnapshotSource) error {
	if tail.needsAll {
		return source(m.Restore)
	}
	reached := map[KeyID]bool{}
	f := &backupFile{source: source, damaged: ErrSnapshot, lacks: func(r row) bool {
		id, owned := ownerOf(r)
		return owned && !reached[id]
	}}
	counter := newCensusBuilder()
	_, err := f.read(func(r row) bool {
		if c, ok := r.(*Ceremony); ok { // a Recover ends it; ceremonies come before keys
			tail.addStrings(c.Open)
		} else if id, owned := ownerOf(r); owned && tail.reaches(r) {
			reached[id] = true
		}
		counter.read(r)
		return true
	})
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	whole := counter.finish()
	v, err := f.read(f.lacks)
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	v.census, v.rest = whole, f
	m.view.Store(v)
	return nil
}
