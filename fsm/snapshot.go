package fsm

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"

	"github.com/keycustodian/keycustodian/dkek"
)

// A snapshot is the serialised form of the whole replicated state. It consists of:
//
//	magic    snapshotMagic
//	header   one chunk that contains a SnapshotHeader
//	rows     one chunk for each row, table by table, in ascending order of primary keys
//	trailer  the SHA-256 hash of all preceding bytes
//
// A chunk is a 4-byte big-endian length, followed by that many bytes of CBOR. Data that is derived
// from the rows (secondary key orders, indexes and version counts) is not written. It is rebuilt
// when the snapshot is read.
//
// In memory, a table stores each row in one of two forms (see [storedRow]): packed, which is the
// row's CBOR encoding, or decoded, which is a Go value. Both are written as CBOR.
//
// Two hashes are verified on reading. The trailer covers the bytes of the snapshot. The digest in the
// header covers the state itself, and is computed from each table's row count and sum of row hashes.

const (
	snapshotMagic          = "KCSTATE\n"
	snapshotFormat         = 1
	maxSnapshotHeaderBytes = 4096
	snapshotBufferBytes    = 64 << 10
)

// A SnapshotHeader describes the state that a snapshot contains.
type SnapshotHeader struct {
	// Format is the version of the snapshot format.
	Format int `cbor:"1,keyasint"`
	// Version is the cluster's command version. Like Cluster and Incarnation, it is zero if the
	// cluster has not been initialised.
	Version     uint64         `cbor:"2,keyasint"`
	Cluster     dkek.ClusterID `cbor:"3,keyasint"`
	Incarnation uint64         `cbor:"4,keyasint"`
	// Index is the log index of the last applied entry.
	Index uint64 `cbor:"5,keyasint"`
	// Time is the log time, in Unix milliseconds.
	Time int64 `cbor:"6,keyasint"`
	// AuditSeq and AuditHead are the sequence number and hash of the latest audit record.
	AuditSeq  uint64    `cbor:"7,keyasint"`
	AuditHead dkek.Hash `cbor:"8,keyasint"`
	// Counts[i] is the number of rows in table i+1. The tables up to [TableAudit] are always listed.
	// Later command versions added the others. Of those, trailing empty ones are omitted, so that a
	// state that does not use them has the same snapshot as in a release that does not know them.
	Counts []uint64 `cbor:"9,keyasint"`
	// Digest is the digest of the state. See [View.Digest].
	Digest dkek.Hash `cbor:"10,keyasint"`
}

// A Snapshot is the state at one log index, ready to be written. It refers to an immutable [View],
// so it can be written while further commands are applied.
type Snapshot struct {
	view *View
}

// Snapshot returns a snapshot of the current state. It does not copy the state.
func (m *Machine) Snapshot() *Snapshot { return &Snapshot{view: m.State()} }

// Snapshot returns a snapshot of v.
func (v *View) Snapshot() *Snapshot { return &Snapshot{view: v} }

// Header returns the header that [Snapshot.WriteTo] writes. Its Counts share memory with the state,
// and must not be modified.
func (s *Snapshot) Header() SnapshotHeader {
	meta := s.view.meta
	header := SnapshotHeader{
		Format:    snapshotFormat,
		Index:     meta.Index,
		Time:      meta.Time,
		AuditSeq:  meta.AuditSeq,
		AuditHead: meta.AuditHead,
		Counts:    meta.Counts[1 : meta.numEncodedTables()+1],
		Digest:    meta.digest(),
	}
	if cluster, ok := s.view.Cluster(); ok {
		header.Version, header.Cluster, header.Incarnation = cluster.Version, cluster.ID, cluster.Incarnation
	}
	return header
}

// WriteTo writes the snapshot to w, and returns the number of bytes written. It may be called more
// than once.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	out := &hashingWriter{w: w, hash: sha256.New()}
	buffered := bufio.NewWriterSize(out, snapshotBufferBytes)
	if err := s.writeContents(buffered); err != nil {
		return out.n, fmt.Errorf("fsm: snapshot: %w", err)
	}
	if err := buffered.Flush(); err != nil {
		return out.n, fmt.Errorf("fsm: snapshot: %w", err)
	}
	n, err := w.Write(out.hash.Sum(nil)) // the trailer
	if err != nil {
		err = fmt.Errorf("fsm: snapshot: %w", err)
	}
	return out.n + int64(n), err
}

// A hashingWriter hashes and counts the bytes that it writes to w.
type hashingWriter struct {
	w    io.Writer
	hash hash.Hash
	n    int64 // bytes written
}

func (hw *hashingWriter) Write(p []byte) (int, error) {
	n, err := hw.w.Write(p)
	hw.hash.Write(p[:n])
	hw.n += int64(n)
	return n, err
}

// writeContents writes everything except the trailer.
func (s *Snapshot) writeContents(w *bufio.Writer) error {
	if _, err := w.WriteString(snapshotMagic); err != nil {
		return err
	}
	header := s.Header()
	var scratch bytes.Buffer
	if err := writeChunk(w, &scratch, &header); err != nil {
		return err
	}
	for table := Table(1); table <= lastTable; table++ {
		if err := writeTable(w, &scratch, s.view, table); err != nil {
			return err
		}
	}
	return nil
}

// writeTable writes one chunk for each row of a table.
func writeTable(w *bufio.Writer, scratch *bytes.Buffer, v *View, table Table) error {
	for _, stored := range v.tables.scanFrom(table, byPrimaryKey, "" /* start */) {
		if err := writeStoredRow(w, scratch, stored); err != nil {
			return err
		}
	}
	return nil
}

// writeStoredRow writes a row as one chunk. A packed row needs no encoding.
func writeStoredRow(w *bufio.Writer, scratch *bytes.Buffer, stored storedRow) error {
	if stored.decoded != nil {
		return writeChunk(w, scratch, stored.decoded)
	}
	length := binary.BigEndian.AppendUint32(w.AvailableBuffer(), uint32(len(stored.packed)))
	if _, err := w.Write(length); err != nil {
		return err
	}
	_, err := w.Write(stored.packed)
	return err
}

// writeChunk writes the CBOR encoding of v as one chunk. It overwrites scratch.
func writeChunk(w *bufio.Writer, scratch *bytes.Buffer, v any) error {
	enc, _ := cborModes() // the second result is the decoder
	scratch.Reset()
	if err := enc.MarshalToBuffer(v, scratch); err != nil {
		return err
	}
	if scratch.Len() > MaxSnapshotRowBytes {
		return fmt.Errorf("internal error: row of type %T is too large (%d bytes)", v, scratch.Len())
	}
	if err := binary.Write(w, binary.BigEndian, uint32(scratch.Len())); err != nil {
		return err
	}
	_, err := w.Write(scratch.Bytes())
	return err
}

// ErrCorruptSnapshot means that a snapshot could not be read completely, is malformed, or has been
// altered since it was written.
var ErrCorruptSnapshot = errors.New("snapshot is damaged")

// Restore replaces the state with the snapshot that it reads from r. It also discards the digests of
// recent states, which the machine retains for comparison with other nodes. A machine that has stopped
// with [Result.Fatal] can apply commands again afterwards.
//
// Restore reads and verifies the whole snapshot first, and leaves the machine unchanged if that
// fails. The error wraps [ErrUnknownKind] if the header names a snapshot format or command version
// that this build does not support, and otherwise [ErrCorruptSnapshot].
func (m *Machine) Restore(r io.Reader) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	v, err := readSnapshot(r, nil /* shouldSkip */)
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	m.view.Store(v)
	m.fatalErr = nil
	m.digests = digestHistory{}
	m.notifyChanged()
	return nil
}

// A snapshotReader reads the parts of a snapshot, and hashes them for comparison with the trailer.
type snapshotReader struct {
	r         *bufio.Reader
	hash      hash.Hash
	buf       []byte  // the contents of the last chunk
	lengthBuf [4]byte // the length of the last chunk; a field, so that it is allocated only once
}

// readFull fills p, and adds its bytes to the hash.
func (s *snapshotReader) readFull(p []byte) error {
	if _, err := io.ReadFull(s.r, p); err != nil {
		return fmt.Errorf("%w: %v", ErrCorruptSnapshot, err)
	}
	s.hash.Write(p)
	return nil
}

// readChunk returns the contents of the next chunk, which may have at most maxLen bytes. The result
// is valid until the next call.
func (s *snapshotReader) readChunk(maxLen int) ([]byte, error) {
	if err := s.readFull(s.lengthBuf[:]); err != nil {
		return nil, err
	}
	n := int(binary.BigEndian.Uint32(s.lengthBuf[:]))
	if n > maxLen {
		return nil, fmt.Errorf("%w: a chunk of %d bytes exceeds the limit of %d", ErrCorruptSnapshot, n, maxLen)
	}
	if cap(s.buf) < n {
		s.buf = make([]byte, n)
	}
	s.buf = s.buf[:n]
	err := s.readFull(s.buf)
	return s.buf, err
}

// ReadSnapshotHeader returns the header of a snapshot, without verifying the rows or the trailer.
// It may consume more than the header from r.
func ReadSnapshotHeader(r io.Reader) (SnapshotHeader, error) {
	s := &snapshotReader{r: bufio.NewReader(r), hash: sha256.New()}
	header, err := s.readHeader()
	if err != nil {
		return header, fmt.Errorf("fsm: snapshot header: %w", err)
	}
	return header, nil
}

// readHeader reads the magic and the header, and checks that this build can read the snapshot.
func (s *snapshotReader) readHeader() (SnapshotHeader, error) {
	var header SnapshotHeader
	magic := make([]byte, len(snapshotMagic))
	if err := s.readFull(magic); err != nil {
		return header, err
	}
	if string(magic) != snapshotMagic {
		return header, fmt.Errorf("%w: the data does not start with a snapshot header", ErrCorruptSnapshot)
	}

	encoded, err := s.readChunk(maxSnapshotHeaderBytes)
	if err != nil {
		return header, err
	}
	if err := unmarshalCanonical(encoded, &header); err != nil {
		return header, fmt.Errorf("%w: header: %v", ErrCorruptSnapshot, err)
	}
	if header.Format != snapshotFormat || header.Version > CommandVersion {
		return header, fmt.Errorf("%w (snapshot format %d, command version %d)",
			ErrUnknownKind, header.Format, header.Version)
	}
	if !areValidTableCounts(header.Counts) {
		return header, fmt.Errorf("%w: invalid row counts in the header (%d tables)",
			ErrCorruptSnapshot, len(header.Counts))
	}
	return header, nil
}

// areValidTableCounts reports whether the row counts in a header cover the tables that
// [SnapshotHeader.Counts] prescribes: all up to TableAudit, no unknown ones, and no trailing empty one
// after TableAudit.
func areValidTableCounts(counts []uint64) bool {
	n := len(counts)
	if n < int(TableAudit) || n > int(lastTable) {
		return false
	}
	return n == int(TableAudit) || counts[n-1] != 0
}

// readSnapshot reads and verifies a snapshot, and returns the state that it contains.
//
// If shouldSkip is not nil, it is called with each row, which it must not retain. A row for which
// it returns true is not loaded, but is still included in the row counts and the digest.
func readSnapshot(r io.Reader, shouldSkip func(row) bool) (*View, error) {
	s := &snapshotReader{r: bufio.NewReaderSize(r, snapshotBufferBytes), hash: sha256.New()}
	header, err := s.readHeader()
	if err != nil {
		return nil, err
	}
	b := &viewBuilder{tables: newTableSet(), versionCounts: newVersionCountsBuilder(), shouldSkip: shouldSkip}
	for i, count := range header.Counts {
		if err := s.readTable(b, Table(i+1), count); err != nil {
			return nil, err
		}
	}
	if err := s.verifyTrailer(); err != nil {
		return nil, err
	}

	// The bytes are intact. Now check that the header describes the rows that were read.
	b.meta.Index = header.Index
	b.meta.Time = header.Time
	b.meta.AuditSeq, b.meta.AuditHead = header.AuditSeq, header.AuditHead
	if b.meta.digest() != header.Digest {
		return nil, fmt.Errorf("%w: the contents do not match the digest in the header", ErrCorruptSnapshot)
	}
	v := b.finish()
	if cluster, ok := v.Cluster(); ok && !header.matchesCluster(cluster) {
		return nil, fmt.Errorf("%w: the header does not match the cluster in the snapshot", ErrCorruptSnapshot)
	}
	return v, nil
}

// verifyTrailer checks that the rest of the input is exactly the hash of what has been read so far.
func (s *snapshotReader) verifyTrailer() error {
	want := s.hash.Sum(nil)
	trailer := make([]byte, sha256.Size)
	if err := s.readFull(trailer); err != nil {
		return err
	}
	if !bytes.Equal(trailer, want) {
		return fmt.Errorf("%w: SHA-256 checksum mismatch", ErrCorruptSnapshot)
	}
	if _, err := s.r.ReadByte(); err != io.EOF {
		return fmt.Errorf("%w: unexpected data after the checksum", ErrCorruptSnapshot)
	}
	return nil
}

// matchesCluster reports whether h agrees with the cluster's row in the fields that both have.
func (h SnapshotHeader) matchesCluster(cluster *Cluster) bool {
	return cluster.ID == h.Cluster && cluster.Incarnation == h.Incarnation && cluster.Version == h.Version
}

// A viewBuilder accumulates the parts of a [View] while a snapshot is being read.
type viewBuilder struct {
	tables        tableSet
	meta          stateMeta
	indexes       sortingBtreeBuilder // the index entries of all tables
	versionCounts *versionCountsBuilder
	shouldSkip    func(row) bool // see readSnapshot; may be nil
}

// finish returns the View, after all tables have been read.
func (b *viewBuilder) finish() *View {
	v := &View{tables: b.tables, meta: new(b.meta), versionCounts: b.versionCounts.finish()}
	// The index of keys that need a certificate depends on several tables, so readTable cannot build it.
	b.addUncertifiedEntries(v)
	// Duplicate keys are not an error here, because one row can yield the same index entry twice.
	v.tables[tableIndexes][byPrimaryKey], _ = b.indexes.finish()
	v.clusterRow, _ = getRow[*Cluster](v, TableCluster, clusterRowKey)
	return v
}

// addToDigest adds a row to the count and the sum of hashes of its table. encoded is the row's chunk,
// and stored is the form that decodeRow returned for it. It may overwrite scratch.
func (b *viewBuilder) addToDigest(table Table, encoded []byte, stored storedRow, scratch *bytes.Buffer) {
	// decodeRow accepts only the canonical encoding, so the row need not be encoded again for hashing.
	toHash := storedRow{packed: encoded}
	if table == TableRequests {
		// This table stores the results of recent commands. The digest omits their error messages, so
		// that builds can word them differently. hash needs the stored form to remove the message.
		toHash = stored
	}
	b.meta.Counts[table]++
	b.meta.Sums[table].add(toHash.hash(table, scratch))
}

// readTable reads the count rows of a table into b. Their primary keys must be strictly ascending,
// and the secondary keys of the loaded rows must be distinct.
func (s *snapshotReader) readTable(b *viewBuilder, table Table, count uint64) error {
	var (
		previousKey string
		primary     btreeBuilder
		secondary   sortingBtreeBuilder
		scratch     bytes.Buffer
	)
	spare := newRow(table) // reused for decoding, to avoid an allocation for each row
	for i := range count {
		encoded, err := s.readChunk(MaxSnapshotRowBytes)
		if err != nil {
			return err
		}
		stored, r, err := decodeRow(encoded, spare)
		if err != nil {
			return fmt.Errorf("%w: table %s row %d: %v", ErrCorruptSnapshot, table, i, err)
		}
		key := r.primaryKey()
		if i > 0 && previousKey >= key {
			return fmt.Errorf("%w: table %s row %d is out of order", ErrCorruptSnapshot, table, i)
		}
		previousKey = key

		b.addToDigest(table, encoded, stored, &scratch)
		if b.shouldSkip != nil && b.shouldSkip(r) {
			continue
		}

		// A packed row still aliases the chunk, which the next readChunk overwrites. add copies it.
		primary.add(key, stored)
		if r, ok := r.(secondaryKeyRow); ok {
			secondary.add(r.secondaryKey(), stored.secondaryRef(key))
		}
		for _, indexKey := range indexKeysOf(r) {
			// An index entry only refers to its row, so here packed holds the primary key instead of CBOR.
			b.indexes.add(indexKey, storedRow{packed: []byte(key)})
		}
		b.versionCounts.addRow(r)
	}

	secondaryRoot, distinct := secondary.finish()
	if !distinct {
		return fmt.Errorf("%w: table %s: duplicate secondary key", ErrCorruptSnapshot, table)
	}
	b.tables[table] = [numKeyOrders]*btreeNode{primary.finish(), secondaryRoot}
	return nil
}

// decodeRow decodes a row of the same type as spare. It returns the form in which a table stores
// the row, and the row itself.
//
// Most rows of the large tables are stored packed, and unpackRow reports whether this is such a row.
// If so, it is decoded into spare, and both results alias encoded. Any other row is stored decoded, in
// newly allocated memory.
func decodeRow(encoded []byte, spare row) (storedRow, row, error) {
	if unpackRow(encoded, spare, aliasBytes) {
		return storedRow{packed: encoded}, spare, nil
	}
	r := newRow(spare.table())
	err := unmarshalCanonical(encoded, r)
	return storedRow{decoded: r}, r, err
}
