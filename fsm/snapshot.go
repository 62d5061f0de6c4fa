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

const (
	snapshotMagic          = "KCSTATE\n"
	snapshotFormat         = 1
	maxSnapshotHeaderBytes = 4096 // bytes
)

// SnapshotHeader is what a snapshot says about itself.
type SnapshotHeader struct {
	Format      int            `cbor:"1,keyasint"`
	Version     uint64         `cbor:"2,keyasint"` // command version; 0 before Init
	Cluster     dkek.ClusterID `cbor:"3,keyasint"`
	Incarnation uint64         `cbor:"4,keyasint"`
	Index       uint64         `cbor:"5,keyasint"` // applied
	Time        int64          `cbor:"6,keyasint"` // the log's
	AuditSeq    uint64         `cbor:"7,keyasint"`
	AuditHead   dkek.Hash      `cbor:"8,keyasint"`
	Counts      []uint64       `cbor:"9,keyasint"` // rows of table 1, 2, ...
	Digest      dkek.Hash      `cbor:"10,keyasint"`
}

// Snapshot is the state at one index. It can be written while commands are applied.
type Snapshot struct {
	view *View
}

// Snapshot returns the present state as a snapshot, without copying it.
func (m *Machine) Snapshot() *Snapshot { return &Snapshot{view: m.State()} }

// Snapshot returns the view as a snapshot.
func (v *View) Snapshot() *Snapshot { return &Snapshot{view: v} }

// Header returns the header that WriteTo writes.
func (s *Snapshot) Header() SnapshotHeader {
	r := s.view.meta
	h := SnapshotHeader{
		Format: snapshotFormat, Index: r.Index, Time: r.Time, AuditSeq: r.AuditSeq, AuditHead: r.AuditHead,
		Counts: r.Counts[1 : r.numEncodedTables()+1], Digest: r.digest(),
	}
	if cluster, ok := s.view.Cluster(); ok {
		h.Version, h.Cluster, h.Incarnation = cluster.Version, cluster.ID, cluster.Incarnation
	}
	return h
}

// WriteTo writes the snapshot: magic, header, rows by table and key, and the SHA-256
// of all that. It may be called again.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	out := &hashingWriter{w: w, hash: sha256.New()}
	buffered := bufio.NewWriterSize(out, 64<<10)
	if err := s.writeContents(buffered); err != nil {
		return out.n, fmt.Errorf("fsm: snapshot: %w", err)
	}
	if err := buffered.Flush(); err != nil {
		return out.n, fmt.Errorf("fsm: snapshot: %w", err)
	}
	n, err := w.Write(out.hash.Sum(nil))
	if err != nil {
		err = fmt.Errorf("fsm: snapshot: %w", err)
	}
	return out.n + int64(n), err
}

type hashingWriter struct {
	w    io.Writer
	hash hash.Hash
	n    int64
}

func (c *hashingWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.hash.Write(p[:n])
	c.n += int64(n)
	return n, err
}

func (s *Snapshot) writeContents(w *bufio.Writer) error {
	if _, err := w.WriteString(snapshotMagic); err != nil {
		return err
	}
	h := s.Header()
	var buffer bytes.Buffer
	if err := writeChunk(w, &buffer, &h); err != nil {
		return err
	}
	if s.view.unloadedRows != nil {
		return s.view.unloadedRows.writeMergedRows(w, &buffer, s.view)
	}
	for table := Table(1); table <= lastTable; table++ {
		if err := writeTable(w, &buffer, s.view, table); err != nil {
			return err
		}
	}
	return nil
}

func writeTable(w *bufio.Writer, buffer *bytes.Buffer, v *View, table Table) error {
	for _, x := range v.tables.scanFrom(table, byPrimaryKey, "") {
		if err := writeStoredRow(w, buffer, x); err != nil {
			return err
		}
	}
	return nil
}

func writeStoredRow(w *bufio.Writer, buffer *bytes.Buffer, x storedRow) error {
	if x.decoded != nil {
		return writeChunk(w, buffer, x.decoded)
	}
	if _, err := w.Write(binary.BigEndian.AppendUint32(w.AvailableBuffer(), uint32(len(x.packed)))); err != nil {
		return err
	}
	_, err := w.Write(x.packed)
	return err
}

// writeChunk writes the length, 4 bytes big endian, and the CBOR of v.
func writeChunk(w *bufio.Writer, buffer *bytes.Buffer, v any) error {
	enc, _ := cborModes()
	buffer.Reset()
	if err := enc.MarshalToBuffer(v, buffer); err != nil {
		return err
	}
	if buffer.Len() > MaxSnapshotRowBytes {
		return fmt.Errorf("%T of %d bytes", v, buffer.Len())
	}
	if err := binary.Write(w, binary.BigEndian, uint32(buffer.Len())); err != nil {
		return err
	}
	_, err := w.Write(buffer.Bytes())
	return err
}

// ErrCorruptSnapshot means that a snapshot is not whole, or not as it was written.
var ErrCorruptSnapshot = errors.New("snapshot is damaged")

// Restore replaces the state with a snapshot's. It first reads and verifies the whole
// snapshot; after an error the state is unchanged.
func (m *Machine) Restore(r io.Reader) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	v, err := readSnapshot(r, nil)
	if err != nil {
		return fmt.Errorf("fsm: restore: %w", err)
	}
	m.view.Store(v)
	m.fatalErr, m.digests = nil, digestHistory{}
	m.notifyChanged()
	return nil
}

// snapshotReader reads chunks and hashes what it reads.
type snapshotReader struct {
	r         *bufio.Reader
	hash      hash.Hash
	buf       []byte
	lengthBuf [4]byte
}

func (s *snapshotReader) readFull(p []byte) error {
	if _, err := io.ReadFull(s.r, p); err != nil {
		return fmt.Errorf("%w: %v", ErrCorruptSnapshot, err)
	}
	s.hash.Write(p)
	return nil
}

// readChunk reads one length and its bytes. They are valid until the next call.
func (s *snapshotReader) readChunk(most int) ([]byte, error) {
	if err := s.readFull(s.lengthBuf[:]); err != nil {
		return nil, err
	}
	n := int(binary.BigEndian.Uint32(s.lengthBuf[:]))
	if n > most {
		return nil, fmt.Errorf("%w: %d bytes, at most %d are allowed", ErrCorruptSnapshot, n, most)
	}
	if cap(s.buf) < n {
		s.buf = make([]byte, n)
	}
	s.buf = s.buf[:n]
	return s.buf, s.readFull(s.buf)
}

// ReadSnapshotHeader reads the header alone. It does not verify the rest.
func ReadSnapshotHeader(r io.Reader) (SnapshotHeader, error) {
	s := &snapshotReader{r: bufio.NewReader(r), hash: sha256.New()}
	h, err := s.readHeader()
	if err != nil {
		return h, fmt.Errorf("fsm: snapshot header: %w", err)
	}
	return h, nil
}

func (s *snapshotReader) readHeader() (SnapshotHeader, error) {
	var h SnapshotHeader
	magic := make([]byte, len(snapshotMagic))
	if err := s.readFull(magic); err != nil {
		return h, err
	}
	if string(magic) != snapshotMagic {
		return h, fmt.Errorf("%w: it does not begin like a snapshot", ErrCorruptSnapshot)
	}
	encoded, err := s.readChunk(maxSnapshotHeaderBytes)
	if err != nil {
		return h, err
	}
	if err := unmarshalCanonical(encoded, &h); err != nil {
		return h, fmt.Errorf("%w: header: %v", ErrCorruptSnapshot, err)
	}
	if h.Format != snapshotFormat || h.Version > CommandVersion {
		return h, fmt.Errorf("%w (snapshot format %d, command version %d)", ErrUnknownKind, h.Format, h.Version)
	}
	if n := len(h.Counts); n < int(TableAudit) || n > int(lastTable) || n > int(TableAudit) && h.Counts[n-1] == 0 {
		return h, fmt.Errorf("%w: %d tables", ErrCorruptSnapshot, len(h.Counts))
	}
	return h, nil
}

// readSnapshot reads and verifies a snapshot. If skips is not nil, it is called with each row, and those
// for which it returns true are only counted. It must not keep the row.
func readSnapshot(r io.Reader, skips func(row) bool) (*View, error) {
	s := &snapshotReader{r: bufio.NewReaderSize(r, 64<<10), hash: sha256.New()}
	h, err := s.readHeader()
	if err != nil {
		return nil, err
	}
	t := &viewBuilder{tables: newTableSet(), versionCounts: newVersionCountsBuilder(), shouldSkip: skips}
	for i, count := range h.Counts {
		if err := s.readTable(t, Table(i+1), count); err != nil {
			return nil, err
		}
	}
	want := s.hash.Sum(nil)
	trailer := make([]byte, sha256.Size)
	if err := s.readFull(trailer); err != nil {
		return nil, err
	}
	if !bytes.Equal(trailer, want) {
		return nil, fmt.Errorf("%w: SHA-256 differs", ErrCorruptSnapshot)
	}
	if _, err := s.r.ReadByte(); err != io.EOF {
		return nil, fmt.Errorf("%w: it goes on after its end", ErrCorruptSnapshot)
	}
	t.meta.Index, t.meta.Time, t.meta.AuditSeq, t.meta.AuditHead = h.Index, h.Time, h.AuditSeq, h.AuditHead
	if t.meta.digest() != h.Digest {
		return nil, fmt.Errorf("%w: the state's digest differs", ErrCorruptSnapshot)
	}
	v := t.finish()
	if cluster, ok := v.Cluster(); ok && (cluster.ID != h.Cluster || cluster.Incarnation != h.Incarnation || cluster.Version != h.Version) {
		return nil, fmt.Errorf("%w: header and state differ", ErrCorruptSnapshot)
	}
	return v, nil
}

// viewBuilder is a state whose snapshot is being read.
type viewBuilder struct {
	tables        tableSet
	meta          stateMeta
	indexes       sortingBtreeBuilder
	versionCounts *versionCountsBuilder
	shouldSkip    func(row) bool
}

func (t *viewBuilder) finish() *View {
	v := &View{tables: t.tables, meta: new(t.meta), versionCounts: t.versionCounts.finish()}
	v.tables[tableIndexes][byPrimaryKey], _ = t.indexes.finish() // a row can have the same entry twice
	v.clusterRow, _ = getRow[*Cluster](v, TableCluster, clusterRowKey)
	return v
}

// readTable reads one table, whose rows must be in strict order of their keys.
func (s *snapshotReader) readTable(t *viewBuilder, table Table, count uint64) error {
	var (
		last    string
		first   btreeBuilder
		second  sortingBtreeBuilder
		scratch bytes.Buffer
	)
	spare := newRow(table)
	for i := range count {
		encoded, err := s.readChunk(MaxSnapshotRowBytes)
		if err != nil {
			return err
		}
		x, r, err := decodeRow(encoded, spare)
		if err != nil {
			return fmt.Errorf("%w: table %s row %d: %v", ErrCorruptSnapshot, table, i, err)
		}
		key := r.primaryKey()
		if i > 0 && last >= key {
			return fmt.Errorf("%w: table %s row %d is out of order", ErrCorruptSnapshot, table, i)
		}
		last = key
		// Both decoders have shown that these are the bytes that the row encodes to.
		hashed := storedRow{packed: encoded}
		if table == TableRequests { // the hash leaves the refusal's text out
			hashed = x
		}
		t.meta.Counts[table]++
		t.meta.Sums[table].add(hashed.hash(table, &scratch))
		if t.shouldSkip != nil && t.shouldSkip(r) {
			continue
		}
		first.add(key, x)
		if r, ok := r.(secondaryKeyRow); ok {
			second.add(r.secondaryKey(), x.secondaryRef(key))
		}
		for _, entry := range indexKeysOf(r) {
			t.indexes.add(entry, storedRow{packed: []byte(key)})
		}
		t.versionCounts.addRow(r)
	}
	sorted, distinct := second.finish()
	if !distinct {
		return fmt.Errorf("%w: table %s: second key is there twice", ErrCorruptSnapshot, table)
	}
	t.tables[table] = [numKeyOrders]*btreeNode{first.finish(), sorted}
	return nil
}

// decodeRow returns a row of a snapshot, and its record. If the row can be packed, it is read into spare, and both
// results share memory with encoded.
func decodeRow(encoded []byte, spare row) (storedRow, row, error) {
	if unpackRow(encoded, spare, aliasBytes) {
		return storedRow{packed: encoded}, spare, nil
	}
	r := newRow(spare.table())
	return storedRow{decoded: r}, r, unmarshalCanonical(encoded, r)
}
