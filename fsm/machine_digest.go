package fsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"github.com/keycustodian/keycustodian/dkek"
)

// Nodes compare digests of their states to detect that they have diverged. Hashing the whole state
// after each command would be too slow, so the digest is maintained incrementally: each table has
// the sum of the hashes of its rows, and the digest is a hash of those sums. The digest detects
// accidental differences. It is not designed to resist an attacker who constructs collisions.

// A tableSum is the sum of the hashes of a table's rows, modulo 2^256, with the least significant
// word first. Each hash is read as a little-endian number. Adding or removing a row takes constant
// time, and the result does not depend on the order of the changes.
type tableSum [4]uint64

func (s *tableSum) add(h dkek.Hash) {
	var carry uint64
	for i := range s {
		s[i], carry = bits.Add64(s[i], binary.LittleEndian.Uint64(h[8*i:]), carry)
	}
}

func (s *tableSum) sub(h dkek.Hash) {
	var borrow uint64
	for i := range s {
		s[i], borrow = bits.Sub64(s[i], binary.LittleEndian.Uint64(h[8*i:]), borrow)
	}
}

// rowHashDomain is the prefix that separates the hashes of rows from other uses of SHA-256.
const rowHashDomain = "keycustodian v1 row\x00"

// hashRow returns the SHA-256 hash of rowHashDomain, the table number (one byte) and the CBOR
// encoding of r. It overwrites scratch, and leaves the hashed bytes there for the caller.
//
// A requestRow records the result of a command, including the error message if the command was
// refused. That message is not hashed, so that builds which word it differently still have the same
// digest.
func hashRow(r row, scratch *bytes.Buffer) dkek.Hash {
	if request, ok := r.(*requestRow); ok && request.Message != "" {
		withoutMessage := *request
		withoutMessage.Message = ""
		r = &withoutMessage
	}
	enc, _ := cborModes() // the second result is the decoder
	resetRowHashInput(r.table(), scratch)
	if err := enc.MarshalToBuffer(r, scratch); err != nil {
		panic(err) // unreachable: no row type has a field that can fail to encode
	}
	return sha256.Sum256(scratch.Bytes())
}

// hash is like [hashRow] for a stored row of the given table. A table stores a row either decoded
// or packed, that is, as its CBOR encoding. A packed row is hashed without being decoded.
func (s storedRow) hash(table Table, scratch *bytes.Buffer) dkek.Hash {
	if s.decoded != nil {
		return hashRow(s.decoded, scratch)
	}
	resetRowHashInput(table, scratch)
	scratch.Write(s.packed)
	return sha256.Sum256(scratch.Bytes())
}

// resetRowHashInput replaces the contents of scratch with the bytes that precede a row's encoding
// in the input of its hash.
func resetRowHashInput(table Table, scratch *bytes.Buffer) {
	scratch.Reset()
	scratch.WriteString(rowHashDomain)
	scratch.WriteByte(byte(table))
}

// digest returns the digest of the state. It covers the log time, the sequence number and hash of
// the latest audit record, and the row count and sum of each table. FORMAT.md specifies the layout.
//
// The applied index is omitted, so that a retried or skipped command leaves the digest unchanged.
func (m *stateMeta) digest() dkek.Hash { return sha256.Sum256(m.digestInput()) }

// stateHashDomain is the prefix that separates the digests of states from other uses of SHA-256.
const stateHashDomain = "keycustodian v1 state\x00"

// digestInput returns the bytes that [stateMeta.digest] hashes.
func (m *stateMeta) digestInput() []byte {
	input := make([]byte, 0, 1024)
	input = append(input, stateHashDomain...)
	input = binary.BigEndian.AppendUint64(input, uint64(m.Time))
	input = binary.BigEndian.AppendUint64(input, m.AuditSeq)
	input = append(input, m.AuditHead[:]...)
	for table := 1; table <= m.numEncodedTables(); table++ {
		input = binary.BigEndian.AppendUint64(input, m.Counts[table])
		for _, word := range m.Sums[table] {
			input = binary.LittleEndian.AppendUint64(input, word)
		}
	}
	return input
}

// ContentHash returns a hash of the state and its log index. Unlike [View.Digest], it resists an attacker who
// constructs collisions, and takes time linear in the number of rows. v must not be a partial view.
func (v *View) ContentHash() dkek.Hash {
	hash := sha256.New()
	hash.Write(binary.BigEndian.AppendUint64([]byte("keycustodian v1 content\x00"), v.meta.Index))
	hash.Write(v.meta.digestInput())
	var scratch bytes.Buffer
	for table := TableCluster; table <= lastTable; table++ {
		for _, stored := range v.tables.scanFrom(table, byPrimaryKey, fromFirstRow) {
			rowHash := stored.hash(table, &scratch)
			hash.Write(rowHash[:])
		}
	}
	return dkek.Hash(hash.Sum(nil))
}

// digestHistorySize is the number of recent digests that a machine retains.
const digestHistorySize = 4096

// A digestHistory is a ring buffer of the digests after the most recently applied log entries. It
// lets two nodes compare their states at the same index although one of them is ahead. The history
// is local to a node and is not part of a snapshot, so it is empty after [Machine.Restore].
type digestHistory struct {
	entries [digestHistorySize]struct {
		index  uint64 // log index; 0 in an unused entry
		digest dkek.Hash
	}
	next int // position in entries that add overwrites next
}

// add records the digest at a log index, replacing the oldest entry if the buffer is full.
func (h *digestHistory) add(index uint64, digest dkek.Hash) {
	h.entries[h.next].index, h.entries[h.next].digest = index, digest
	h.next = (h.next + 1) % digestHistorySize
}

// find returns the digest that is recorded for a log index. It searches from the newest entry.
func (h *digestHistory) find(index uint64) (dkek.Hash, bool) {
	for age := 1; age <= digestHistorySize; age++ {
		entry := &h.entries[(h.next-age+digestHistorySize)%digestHistorySize]
		if entry.index == index && index != 0 {
			return entry.digest, true
		}
	}
	return dkek.Hash{}, false
}

// DigestAt returns the digest of the state immediately after the log entry at index was applied.
// It returns false unless that entry is among the last 4096 that m has applied since it was created
// or restored.
func (m *Machine) DigestAt(index uint64) (dkek.Hash, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.digests.find(index)
}
