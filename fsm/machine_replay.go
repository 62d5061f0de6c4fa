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
	stringChecksums map[uint32]bool // the checksums of all strings in them; a chance match only loads one more key
	needsAllKeys    bool
}

// partialReplayKinds are the kinds that find keys only by a name, key ID or request ID in the command.
var partialReplayKinds = []Kind{
	KindKeyCreate, KindKeyRotate, KindKeyRotateDue, KindKeyState, KindKeyMarkedState, KindKeyReasoned, KindKeyLabels,
	KindKeyDelete, KindKeyUndelete, KindDestroy, KindDestroyConfirm, KindCover, KindCoverReset, KindMemberReport,
	KindRecover, // it also finds the deletions and marks, which are always loaded
}

// Add notes an encoded command. Unless its kind is known to name its keys, all keys will be loaded.
func (t *Tail) Add(command []byte) {
	if len(command) < 2 || command[0] != EnvelopeFormat || !slices.Contains(partialReplayKinds, Kind(command[1])) {
		t.needsAllKeys = true
		return
	}
	t.addCBORStrings(command[2:])
}

// addCBORStrings notes the byte and text strings in CBOR.
func (t *Tail) addCBORStrings(data []byte) {
	if t.stringChecksums == nil {
		t.stringChecksums = map[uint32]bool{}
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
			t.stringChecksums[crc32.ChecksumIEEE(data[:n])] = true
			if major == 3 { // a name also reaches the key of another spelling
				t.stringChecksums[crc32.ChecksumIEEE(bytes.ToLower(data[:n]))] = true
			}
			data = data[n:]
		}
	}
}

func (t *Tail) mayContain(value []byte) bool { return t.stringChecksums[crc32.ChecksumIEEE(value)] }

// mayAccess reports whether the commands or a [Recover] can find a key by this row.
func (t *Tail) mayAccess(r row) bool {
	switch r := r.(type) {
	case *Key:
		return t.mayContain([]byte(strings.ToLower(r.Name))) || t.mayContain(r.ID[:])
	case *Version:
		return r.Mark != "" || r.State.Deleted() && r.State != Destroyed || t.mayContain(r.Request[:])
	}
	return false
}

// RestoreFor is Restore for a new machine that then applies only the commands of the tail, and a [Recover].
// The keys that these cannot reach stay in the source. Counts, census, digest and snapshots are those of the whole
// state. A snapshot reads the source again, and fails if that has changed.
func (m *Machine) RestoreFor(tail Tail, source SnapshotSource) error {
	if tail.needsAllKeys {
		return source(m.Restore)
	}
	reached := map[KeyID]bool{}
	f := &backingSnapshot{source: source, corruptErr: ErrCorruptSnapshot, isOmitted: func(r row) bool {
		id, owned := owningKeyID(r)
		return owned && !reached[id]
	}}
	counter := newVersionCountsBuilder()
	_, err := f.readAndCheckHash(func(r row) bool {
		if c, ok := r.(*Ceremony); ok { // a Recover ends it; ceremonies come before keys
			tail.addCBORStrings(c.Open)
		} else if id, owned := owningKeyID(r); owned && tail.mayAccess(r) {
			reached[id] = true
		}
		counter.addRow(r)
		return true
	})
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	whole := counter.finish()
	v, err := f.readAndCheckHash(f.isOmitted)
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	v.versionCounts, v.unloadedRows = whole, f
	m.view.Store(v)
	return nil
}
