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
	snapshotMagic  = "KCSTATE\n"
	snapshotFormat = 1
	maxHeader      = 4096 // bytes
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
	r := s.view.head
	h := SnapshotHeader{
		Format: snapshotFormat, Index: r.Index, Time: r.Time, AuditSeq: r.AuditSeq, AuditHead: r.AuditHead,
		Counts: r.Counts[1 : r.tables()+1], Digest: r.digest(),
	}
	if cluster, ok := s.view.Cluster(); ok {
		h.Version, h.Cluster, h.Incarnation = cluster.Version, cluster.ID, cluster.Incarnation
	}
	return h
}

// WriteTo writes the snapshot: magic, header, rows by table and key, and the SHA-256
// of all that. It may be called again.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	out := &countingWriter{w: w, hash: sha256.New()}
	buffered := bufio.NewWriterSize(out, 64<<10)
	if err := s.write(buffered); err != nil {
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

type countingWriter struct {
	w    io.Writer
	hash hash.Hash
	n    int64
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.hash.Write(p[:n])
	c.n += int64(n)
	return n, err
}

func (s *Snapshot) write(w *bufio.Writer) error {
	if _, err := w.WriteString(snapshotMagic); err != nil {
		return err
	}
	h := s.Header()
	var buffer bytes.Buffer
	if err := writeChunk(w, &buffer, &h); err != nil {
		return err
	}
	if s.view.rest != nil {
		return s.view.rest.writeRows(w, &buffer, s.view)
	}
	for table := Table(1); table <= lastTable; table++ {
		if err := writeTable(w, &buffer, s.view, table); err != nil {
			return err
		}
	}
	return nil
}

func writeTable(w *bufio.Writer, buffer *bytes.Buffer, v *View, table Table) error {
	for _, x := range v.tables.from(table, byKey, "") {
		if err := writeRecord(w, buffer, x); err != nil {
			return err
		}
	}
	return nil
}

func writeRecord(w *bufio.Writer, buffer *bytes.Buffer, x record) error {
	if x.row != nil {
		return writeChunk(w, buffer, x.row)
	}
	if _, err := w.Write(binary.BigEndian.AppendUint32(w.AvailableBuffer(), uint32(len(x.packed)))); err != nil {
		return err
	}
	_, err := w.Write(x.packed)
	return err
}

// writeChunk writes the length, 4 bytes big endian, and the CBOR of v.
func writeChunk(w *bufio.Writer, buffer *bytes.Buffer, v any) error {
	enc, _ := modes()
	buffer.Reset()
	if err := enc.MarshalToBuffer(v, buffer); err != nil {
		return err
	}
	if buffer.Len() > MaxSnapshot {
		return fmt.Errorf("%T of %d bytes", v, buffer.Len())
	}
	if err := binary.Write(w, binary.BigEndian, uint32(buffer.Len())); err != nil {
		return err
	}
	_, err := w.Write(buffer.Bytes())
	return err
}

// ErrSnapshot means that a snapshot is not whole, or not as it was written.
var ErrSnapshot = errors.New("snapshot is damaged")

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
	m.fatal, m.history = nil, history{}
	m.wake()
	return nil
}

// snapshotReader reads chunks and hashes what it reads.
type snapshotReader struct {
	r      *bufio.Reader
	hash   hash.Hash
	buf    []byte
	length [4]byte
}

func (s *snapshotReader) read(p []byte) error {
	if _, err := io.ReadFull(s.r, p); err != nil {
		return fmt.Errorf("%w: %v", ErrSnapshot, err)
	}
	s.hash.Write(p)
	return nil
}

// chunk reads one length and its bytes. They are valid until the next call.
func (s *snapshotReader) chunk(most int) ([]byte, error) {
	if err := s.read(s.length[:]); err != nil {
		return nil, err
	}
	n := int(binary.BigEndian.Uint32(s.length[:]))
	if n > most {
		return nil, fmt.Errorf("%w: %d bytes, at most %d are allowed", ErrSnapshot, n, most)
	}
	if cap(s.buf) < n {
		s.buf = make([]byte, n)
	}
	s.buf = s.buf[:n]
	return s.buf, s.read(s.buf)
}

// ReadSnapshotHeader reads the header alone. It does not verify the rest.
func ReadSnapshotHeader(r io.Reader) (SnapshotHeader, error) {
	s := &snapshotReader{r: bufio.NewReader(r), hash: sha256.New()}
	h, err := s.header()
	if err != nil {
		return h, fmt.Errorf("fsm: snapshot header: %w", err)
	}
	return h, nil
}

func (s *snapshotReader) header() (SnapshotHeader, error) {
	var h SnapshotHeader
	magic := make([]byte, len(snapshotMagic))
	if err := s.read(magic); err != nil {
		return h, err
	}
	if string(magic) != snapshotMagic {
		return h, fmt.Errorf("%w: it does not begin like a snapshot", ErrSnapshot)
	}
	encoded, err := s.chunk(maxHeader)
	if err != nil {
		return h, err
	}
	if err := unmarshal(encoded, &h); err != nil {
		return h, fmt.Errorf("%w: header: %v", ErrSnapshot, err)
	}
	if h.Format != snapshotFormat || h.Version > CommandVersion {
		return h, fmt.Errorf("%w (snapshot format %d, command version %d)", ErrUnknownKind, h.Format, h.Version)
	}
	if n := len(h.Counts); n < int(TableAudit) || n > int(lastTable) || n > int(TableAudit) && h.Counts[n-1] == 0 {
		return h, fmt.Errorf("%w: %d tables", ErrSnapshot, len(h.Counts))
	}
	return h, nil
}

// readSnapshot reads and verifies a snapshot. If skips is not nil, it is called with each row, and those
// for which it returns true are only counted. It must not keep the row.
func readSnapshot(r io.Reader, skips func(row) bool) (*View, error) {
	s := &snapshotReader{r: bufio.NewReaderSize(r, 64<<10), hash: sha256.New()}
	h, err := s.header()
	if err != nil {
		return nil, err
	}
	t := &loader{tables: newTables(), census: newCensusBuilder(), skips: skips}
	for i, count := range h.Counts {
		if err := s.rows(t, Table(i+1), count); err != nil {
			return nil, err
		}
	}
	want := s.hash.Sum(nil)
	trailer := make([]byte, sha256.Size)
	if err := s.read(trailer); err != nil {
		return nil, err
	}
	if !bytes.Equal(trailer, want) {
		return nil, fmt.Errorf("%w: SHA-256 differs", ErrSnapshot)
	}
	if _, err := s.r.ReadByte(); err != io.EOF {
		return nil, fmt.Errorf("%w: it goes on after its end", ErrSnapshot)
	}
	t.state.Index, t.state.Time, t.state.AuditSeq, t.state.AuditHead = h.Index, h.Time, h.AuditSeq, h.AuditHead
	if t.state.digest() != h.Digest {
		return nil, fmt.Errorf("%w: the state's digest differs", ErrSnapshot)
	}
	v := t.finish()
	if cluster, ok := v.Cluster(); ok && (cluster.ID != h.Cluster || cluster.Incarnation != h.Incarnation || cluster.Version != h.Version) {
		return nil, fmt.Errorf("%w: header and state differ", ErrSnapshot)
	}
	return v, nil
}

// loader is a state whose snapshot is being read.
type loader struct {
	tables tables
	state  root
	lists  treeSorter
	census *censusBuilder
	skips  func(row) bool
}

func (t *loader) finish() *View {
	v := &View{tables: t.tables, head: new(t.state), census: t.census.finish()}
	v.tables[tableLists][byKey], _ = t.lists.finish() // a row can have the same entry twice
	v.cluster, _ = get[*Cluster](v, TableCluster, clusterKey)
	return v
}

// rows reads one table, whose rows must be in strict order of their keys.
func (s *snapshotReader) rows(t *loader, table Table, count uint64) error {
	var (
		last    string
		first   treeBuilder
		second  treeSorter
		scratch bytes.Buffer
	)
	spare := newRow(table)
	for i := range count {
		encoded, err := s.chunk(MaxSnapshot)
		if err != nil {
			return err
		}
		x, r, err := decodeRow(encoded, spare)
		if err != nil {
			return fmt.Errorf("%w: table %s row %d: %v", ErrSnapshot, table, i, err)
		}
		key := r.key()
		if i > 0 && last >= key {
			return fmt.Errorf("%w: table %s row %d is out of order", ErrSnapshot, table, i)
		}
		last = key
		// Both decoders have shown that these are the bytes that the row encodes to.
		hashed := record{packed: encoded}
		if table == TableRequests { // the hash leaves the refusal's text out
			hashed = x
		}
		t.state.Counts[table]++
		t.state.Sums[table].add(hashed.hash(table, &scratch))
		if t.skips != nil && t.skips(r) {
			continue
		}
		first.add(key, x)
		if r, ok := r.(indexed); ok {
			second.add(r.second(), x.reference(key))
		}
		for _, entry := range entriesOf(r) {
			t.lists.add(entry, record{packed: []byte(key)})
		}
		t.census.read(r)
	}
	sorted, distinct := second.finish()
	if !distinct {
		return fmt.Errorf("%w: table %s: second key is there twice", ErrSnapshot, table)
	}
	t.tables[table] = [orders]*tree{first.finish(), sorted}
	return nil
}

// decodeRow returns a row of a snapshot, and its record. If the row can be packed, it is read into spare, and both
// results share memory with encoded.
func decodeRow(encoded []byte, spare row) (record, row, error) {
	if unpack(encoded, spare, shareBytes) {
		return record{packed: encoded}, spare, nil
	}
	r := newRow(spare.table())
	return record{row: r}, r, unmarshal(encoded, r)
}
