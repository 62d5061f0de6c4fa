package fsm

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
)

// A recovery reconstructs a node's state from its last snapshot and the log entries that follow it,
// the tail. Loading every key could take too much memory, so [Machine.RestoreFor] loads only the
// keys that the tail may access. It finds them without decoding the commands: a key is loaded if its
// name, its ID, or the request ID of one of its versions occurs as a string in a command.
//
// After the tail, the recovery applies a final command, Recover. That command accesses some keys
// without naming them, so those keys are always loaded.

// A Tail summarises the commands that follow a snapshot, for [Machine.RestoreFor]. The zero value is
// an empty tail.
type Tail struct {
	// stringChecksums is the set of the CRC-32 checksums of the strings in the commands. A collision
	// is harmless, since it only causes an unneeded key to be loaded.
	stringChecksums map[uint32]bool

	// needsAllKeys is set if a command may access keys that it does not name.
	needsAllKeys bool
}

// partialReplayKinds lists the kinds of command that can be replayed without loading all keys,
// because they look keys up only by a name, key ID or request ID that is in the command.
var partialReplayKinds = []Kind{
	KindKeyCreate, KindKeyRotate, KindKeyRotateDue, KindKeyState, KindKeyMarkedState, KindKeyReasoned, KindKeyLabels,
	KindKeyDelete, KindKeyUndelete, KindDestroy, KindDestroyConfirm, KindCover, KindCoverReset, KindMemberReport,
	KindKeyEncrypted,
	KindRecover, // an exception: the keys that it accesses without naming them are always loaded
}

// Add adds an encoded command to the tail. Unless the command is of a kind that is known to name the
// keys that it accesses, [Machine.RestoreFor] will load all keys.
func (t *Tail) Add(command []byte) {
	// A command consists of one byte for the format, one for the kind, and a CBOR message.
	const headerLen = 2
	if len(command) < headerLen {
		t.needsAllKeys = true
		return
	}
	format, kind, message := command[0], Kind(command[1]), command[headerLen:]
	if format != EnvelopeFormat || !slices.Contains(partialReplayKinds, kind) {
		t.needsAllKeys = true
		return
	}
	t.addCBORStrings(message)
}

// addCBORStrings records the checksum of each byte string and text string in the CBOR data. The
// elements of arrays and maps follow their heads directly, so a linear scan finds nested strings
// too. Malformed data is tolerated.
func (t *Tail) addCBORStrings(data []byte) {
	if t.stringChecksums == nil {
		t.stringChecksums = map[uint32]bool{}
	}
	const byteString, textString = 2, 3 // CBOR major types
	for len(data) > 0 {
		majorType, length, rest := splitCBORHead(data)
		isString := majorType == byteString || majorType == textString
		if !isString || length > uint64(len(rest)) {
			data = rest
			continue
		}
		value := rest[:length]
		t.stringChecksums[crc32.ChecksumIEEE(value)] = true
		if majorType == textString {
			// A new key conflicts with an existing key whose name differs only in case, so names are
			// matched in lower case.
			t.stringChecksums[crc32.ChecksumIEEE(bytes.ToLower(value))] = true
		}
		data = rest[length:]
	}
}

// splitCBORHead decodes the head of the first CBOR item in data (RFC 8949, section 3), and returns the
// bytes that follow the head. For a string, the argument is its length. data must not be empty.
func splitCBORHead(data []byte) (majorType byte, argument uint64, rest []byte) {
	majorType = data[0] >> 5
	info := data[0] & 0x1f
	if info < 24 {
		return majorType, uint64(info), data[1:]
	}
	// The values 24 to 27 mean that the argument follows in 1, 2, 4 or 8 big-endian bytes.
	argumentLen := 1 << (info - 24)
	headLen := min(1+argumentLen, len(data))
	for _, b := range data[1:headLen] {
		argument = argument<<8 | uint64(b)
	}
	return majorType, argument, data[headLen:]
}

// mayContain reports whether value may be one of the recorded strings. False positives are possible.
func (t *Tail) mayContain(value []byte) bool { return t.stringChecksums[crc32.ChecksumIEEE(value)] }

// mayAccess reports whether the key to which r belongs must be loaded, because a command in the tail
// may access it. The [Recover] command that completes the recovery counts as part of the tail.
//
// r is the row of a key or of one of its versions, and a true result for any one of those rows is
// enough. For other types of row, the result is false.
func (t *Tail) mayAccess(r row) bool {
	switch r := r.(type) {
	case *Key:
		return t.mayContain([]byte(strings.ToLower(r.Name))) || t.mayContain(r.ID[:])
	case *Version:
		// Recover changes two kinds of version without naming them. It clears [Version.Mark], a tag
		// that a program can attach to a version when it disables it. It may also postpone or
		// complete the deletions that are in progress.
		deletionIncomplete := r.State.Deleted() && r.State != Destroyed
		return r.Mark != "" || deletionIncomplete || t.mayContain(r.Request[:])
	}
	return false
}

// RestoreFor is like [Machine.Restore], but leaves in the snapshot the keys that neither the commands
// in tail nor a [Recover] can access. m must be a new machine, and the caller must not apply any
// other commands to it.
//
// Although those keys are not loaded, the machine's row counts, version counts ([View.Census]) and
// digest are those of the complete state. A snapshot that the machine writes is complete too: the
// machine reads the omitted rows from source again, and fails if the content of source has changed.
func (m *Machine) RestoreFor(tail Tail, source SnapshotSource) error {
	if tail.needsAllKeys {
		return source(m.Restore) // source calls Restore with a reader of the snapshot
	}
	neededKeys := map[KeyID]bool{} // filled in by the first pass below
	// backing reads the snapshot repeatedly, and checks by a hash that its content stays the same.
	backing := &backingSnapshot{
		source:     source,
		corruptErr: ErrCorruptSnapshot,
		isOmitted: func(r row) bool {
			id, belongsToKey := owningKeyID(r)
			return belongsToKey && !neededKeys[id]
		},
	}

	// The first pass determines the needed keys and counts the versions, without loading any row.
	counter := newVersionCountsBuilder()
	inspectAndSkip := func(r row) (skip bool) {
		if ceremony, ok := r.(*Ceremony); ok {
			// Recover closes open ceremonies, so the keys that a ceremony names are needed too. Add
			// the strings of its encoded request, ceremony.Open, to the tail. Ceremonies precede keys
			// in a snapshot, so this happens before the first key is examined.
			tail.addCBORStrings(ceremony.Open)
		} else if id, belongsToKey := owningKeyID(r); belongsToKey && tail.mayAccess(r) {
			neededKeys[id] = true
		}
		counter.addRow(r)
		return true
	}
	if _, err := backing.readAndCheckHash(inspectAndSkip); err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	completeCounts := counter.finish()

	// The second pass loads everything except the rows of the keys that are not needed.
	view, err := backing.readAndCheckHash(backing.isOmitted)
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	view.versionCounts = completeCounts
	view.unloadedRows = backing
	m.view.Store(view)
	return nil
}
