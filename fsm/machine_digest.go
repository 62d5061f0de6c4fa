package fsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"github.com/keycustodian/keycustodian/dkek"
)

// tableSum adds up the hashes of a table's rows modulo 2^256. So it follows every change
// in constant time and does not depend on the order of changes. It finds nodes that
// differ; it does not protect against a node that constructs collisions.
type tableSum [4]uint64 // least significant first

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

const rowHashDomain = "keycustodian v1 row\x00"

// hashRow is SHA-256(rowHashDomain, table, CBOR of the row). A request is hashed without
// its Message, so that builds that word a refusal differently have the same state.
// Afterwards scratch has what was hashed.
func hashRow(r row, scratch *bytes.Buffer) dkek.Hash {
	if q, ok := r.(*requestRow); ok && q.Message != "" {
		wordless := *q
		wordless.Message = ""
		r = &wordless
	}
	enc, _ := cborModes()
	resetRowHashInput(r.table(), scratch)
	if err := enc.MarshalToBuffer(r, scratch); err != nil {
		panic(err) // no type of row has a field that can fail to encode
	}
	return sha256.Sum256(scratch.Bytes())
}

// hash is hashRow for a record.
func (x storedRow) hash(table Table, scratch *bytes.Buffer) dkek.Hash {
	if x.decoded != nil {
		return hashRow(x.decoded, scratch)
	}
	resetRowHashInput(table, scratch)
	scratch.Write(x.packed)
	return sha256.Sum256(scratch.Bytes())
}

func resetRowHashInput(table Table, scratch *bytes.Buffer) {
	scratch.Reset()
	scratch.WriteString(rowHashDomain)
	scratch.WriteByte(byte(table))
}

// digest is SHA-256 over "keycustodian v1 state", 0, the log's time, the audit
// chain's head and, for each table, its count and sum (integers of 8 bytes, big
// endian; sums of 32, little endian). The applied index is not in it.
func (r *stateMeta) digest() dkek.Hash {
	out := make([]byte, 0, 1024)
	out = append(out, "keycustodian v1 state\x00"...)
	out = binary.BigEndian.AppendUint64(out, uint64(r.Time))
	out = binary.BigEndian.AppendUint64(out, r.AuditSeq)
	out = append(out, r.AuditHead[:]...)
	for table := 1; table <= r.numEncodedTables(); table++ {
		out = binary.BigEndian.AppendUint64(out, r.Counts[table])
		for _, word := range r.Sums[table] {
			out = binary.LittleEndian.AppendUint64(out, word)
		}
	}
	return sha256.Sum256(out)
}

// digestHistorySize is the number of newest applied indexes whose digests can be compared.
const digestHistorySize = 4096

// digestHistory remembers the digests of the newest applied indexes. It is a node's own memory, not
// state: after a restore it is empty, and nothing can be compared until it has filled again.
type digestHistory struct {
	entries [digestHistorySize]struct {
		index  uint64
		digest dkek.Hash
	}
	next int
}

func (h *digestHistory) add(index uint64, digest dkek.Hash) {
	h.entries[h.next].index, h.entries[h.next].digest = index, digest
	h.next = (h.next + 1) % digestHistorySize
}

func (h *digestHistory) find(index uint64) (dkek.Hash, bool) {
	for back := 1; back <= digestHistorySize; back++ {
		entry := &h.entries[(h.next-back+digestHistorySize)%digestHistorySize]
		if entry.index == index && index != 0 {
			return entry.digest, true
		}
	}
	return dkek.Hash{}, false
}

// DigestAt returns the digest right after an index was applied. It knows only the
// newest indexes that this machine has applied since it was made or restored.
func (m *Machine) DigestAt(index uint64) (dkek.Hash, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.digests.find(index)
}
