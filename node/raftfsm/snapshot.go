package raftfsm

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"github.com/hashicorp/raft"
)

// A snapshot consists of a header, which this package writes, and the host program's own snapshot. In the header,
// a field is a 64-bit big-endian length followed by that many bytes. The header contains:
//
//   - snapshotMagic and snapshotVersion
//   - a field for each data key (a key that encrypts the host's values), with its ID and the wrapped key
//   - an empty field, which ends the data keys
//   - a field with the replicated state of the embedded nodes, called their section
//
// The host's part comes last, so the host's decoder may read ahead, and its Persist may close the sink.
const (
	snapshotMagic   = "\x00KCSNAP"
	snapshotVersion = 1
)

// Snapshot implements raft.FSM. Until the embedded nodes have written to the log, it returns the host's snapshot
// without a header. Servers that do not use this package yet can restore that, so they can adopt it one at a time.
//
// If Config.SplitSnapshot is set, the header is always written, because Restore then treats a snapshot without one
// as being in the host's previous format.
func (f *FSM) Snapshot() (raft.FSMSnapshot, error) {
	host, err := f.host.Snapshot()
	if err != nil || !f.needsSnapshotHeader {
		return host, err
	}
	return snapshot{host, f.replica.Snapshot(), f.keys.clone()}, nil
}

// A snapshot adds the header to the host's snapshot.
type snapshot struct {
	raft.FSMSnapshot             // the host's
	section          io.WriterTo // the state of the embedded nodes
	keys             wrappedKeys
}

// Persist implements raft.FSMSnapshot.
func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := writeHeader(sink, s.section, s.keys); err != nil {
		sink.Cancel()
		return err
	}
	return s.FSMSnapshot.Persist(sink)
}

// writeHeader writes everything that precedes the host's part of a snapshot.
func writeHeader(w io.Writer, section io.WriterTo, keys wrappedKeys) error {
	sectionSize, err := section.WriteTo(io.Discard) // encoding it twice avoids a copy of the state in memory
	if err != nil {
		return err
	}
	header := append([]byte(snapshotMagic), snapshotVersion)
	for id, wrapped := range keys {
		header = binary.BigEndian.AppendUint64(header, uint64(idSize+len(wrapped)))
		header = append(header, slices.Concat(id[:], wrapped)...)
	}
	header = binary.BigEndian.AppendUint64(header, 0) // the end of the data keys
	header = binary.BigEndian.AppendUint64(header, uint64(sectionSize))
	if _, err := w.Write(header); err != nil {
		return err
	}
	_, err = section.WriteTo(w)
	return err
}

// Restore implements raft.FSM. It also accepts the snapshots that the host wrote before it used this package.
// To restore a backup, call [FSM.RestoreBackup].
func (f *FSM) Restore(content io.ReadCloser) error {
	defer content.Close()
	parts, host, err := f.splitSnapshot(content)
	if err != nil {
		return err
	}
	if err := f.host.Restore(io.NopCloser(host)); err != nil {
		return err
	}
	f.keys.replace(parts.DataKeys)
	// parts.Replica is the nodes' section. If this snapshot had one, later snapshots must include it too.
	f.needsSnapshotHeader = f.needsSnapshotHeader || len(parts.Replica) > 0
	return f.replica.Restore(bytes.NewReader(parts.Replica))
}

// splitSnapshot reads the data keys and the nodes' section, and returns a reader for the host's part.
func (f *FSM) splitSnapshot(content io.Reader) (parts Parts, host io.Reader, err error) {
	r := bufio.NewReader(content)
	magic, err := r.Peek(len(snapshotMagic))
	switch {
	case err != nil && err != io.EOF:
		return Parts{}, nil, err
	case string(magic) == snapshotMagic:
		parts, err = readHeader(r)
		return parts, r, err
	case f.config.SplitSnapshot != nil: // the host has previously stored the nodes' state in a format of its own
		parts, err = f.config.SplitSnapshot(r)
		return parts, bytes.NewReader(parts.Host), err
	}
	return Parts{}, r, nil // the whole snapshot is the host's
}

// readHeader reads what writeHeader wrote. The caller has checked the magic.
func readHeader(r *bufio.Reader) (Parts, error) {
	r.Discard(len(snapshotMagic))
	if version, err := r.ReadByte(); err != nil || version != snapshotVersion {
		return Parts{}, fmt.Errorf("raftfsm: the snapshot has format %d, which this build cannot read; "+
			"if a newer build wrote it, upgrade this program", version)
	}
	keys := wrappedKeys{}
	for {
		field, err := readField(r)
		switch {
		case err != nil:
			return Parts{}, err
		case len(field) == 0: // the end of the data keys
			section, err := readField(r)
			return Parts{Replica: section, DataKeys: keys}, err
		case len(field) <= idSize:
			return Parts{}, fmt.Errorf("raftfsm: corrupt snapshot: a data key has only %d bytes", len(field))
		}
		keys[keyID(field)] = field[idSize:] // the conversion to keyID takes the first idSize bytes
	}
}

var errTruncated = fmt.Errorf("raftfsm: the snapshot is truncated, and cannot be restored: %w", io.ErrUnexpectedEOF)

// readField reads a length and that many bytes. It allocates memory only for the bytes that are present.
func readField(r io.Reader) (field []byte, err error) {
	var size uint64
	err = binary.Read(r, binary.BigEndian, &size)
	if err == io.EOF {
		return nil, errTruncated
	}
	if err != nil {
		return nil, err
	}
	field, err = io.ReadAll(io.LimitReader(r, int64(size)))
	if err == nil && uint64(len(field)) != size {
		return field, errTruncated
	}
	return field, err
}
