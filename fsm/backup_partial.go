package fsm

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"math"

	"github.com/keycustodian/keycustodian/dkek"
)

// OpenBackup is [ReadBackup] for a restore that has no memory for all keys. Its state has the keys and versions that
// a restore changes or names: those that are deleted or marked. Its counts, digest and snapshots are those of the whole
// state. A snapshot reads the other rows from the file, and fails if that has changed.
func OpenBackup(file io.ReaderAt) (*Backup, error) {
	open := func() io.Reader { return io.NewSectionReader(file, 0, math.MaxInt64) }
	named := map[KeyID]bool{}
	skips := func(r row) bool {
		switch r := r.(type) {
		case *Version:
			plain := r.Mark == "" && (r.State == Enabled || r.State == Disabled)
			if !plain {
				named[r.Key] = true
			}
			return plain
		case *Key:
			return !named[r.ID]
		}
		return r.table() == TableCoverage
	}
	b, err := readBackup(open(), skips)
	if err == nil && len(named) > 0 { // keys come before their versions
		b, err = readBackup(open(), skips)
	}
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	b.Machine.State().rest = &backupFile{open, b.Hash}
	return b, nil
}

// backupFile has the rows of keys, versions and coverage that a view lacks.
type backupFile struct {
	open func() io.Reader
	hash dkek.Hash // of its snapshot
}

// writeRows writes the rows of a view that has only some of them. No row of those tables was added or removed.
func (f *backupFile) writeRows(w *bufio.Writer, buffer *bytes.Buffer, v *View) error {
	file, hash := f.open(), sha256.New()
	if _, err := readBackupHead(file); err != nil {
		return err
	}
	s := &snapshotReader{r: bufio.NewReaderSize(io.TeeReader(file, hash), 64<<10), hash: sha256.New()}
	h, err := s.header()
	if err != nil {
		return err
	}
	for table := Table(1); table <= lastTable; table++ {
		for i := uint64(0); int(table) <= len(h.Counts) && i < h.Counts[table-1]; i++ {
			encoded, err := s.chunk(MaxSnapshot)
			if err == nil && isPacked(table) {
				err = writeNewer(w, buffer, v, table, encoded)
			}
			if err != nil {
				return err
			}
		}
		if !isPacked(table) {
			if err := writeTable(w, buffer, v, table); err != nil {
				return err
			}
		}
	}
	if _, err := io.Copy(io.Discard, s.r); err != nil {
		return err
	}
	if dkek.Hash(hash.Sum(nil)) != f.hash {
		return fmt.Errorf("%w: it has changed since it was verified", ErrBackup)
	}
	return nil
}

// writeNewer writes an encoded row, or the view's row with the same key.
func writeNewer(w *bufio.Writer, buffer *bytes.Buffer, v *View, table Table, encoded []byte) error {
	x, _, err := decodeRow(table, encoded)
	if err != nil {
		return fmt.Errorf("%w: it has changed since it was verified: %v", ErrBackup, err)
	}
	if newer := v.tables.find(table, byKey, x.key); newer != nil {
		x = newer
	}
	return writeRecord(w, buffer, x)
}
