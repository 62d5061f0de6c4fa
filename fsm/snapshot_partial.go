package fsm

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"iter"

	"github.com/keycustodian/keycustodian/dkek"
)

// To save memory, a restore or a recovery can work on a partial [View], which omits the rows of most
// keys (see [ReadBackupPartial] and [Machine.RestoreFor]). The omitted rows stay in the snapshot
// from which the view was read. When the view is written as a new snapshot, they are read again and
// merged with the rows in memory, so that the new snapshot is complete.

// A SnapshotSource provides repeated access to a snapshot. Each time it is called, it calls read with
// a reader that is positioned at the start of the snapshot, and returns any error from read.
type SnapshotSource func(read func(io.Reader) error) error

// A backingSnapshot is the snapshot that holds the rows omitted from a partial view.
type backingSnapshot struct {
	source    SnapshotSource
	hash      dkek.Hash      // expected SHA-256 of the snapshot; if zero, the first read sets it
	isOmitted func(row) bool // reports whether a row of the snapshot was omitted from the view
	// corruptErr is ErrBackup or ErrCorruptSnapshot, depending on where the snapshot is stored. Once
	// the hash is known, every error of readAndCheckHash wraps corruptErr.
	corruptErr error
}

// owningKeyID returns the ID of the key to which r belongs, if r is a key or describes one of its
// versions. For any other row, including a key's [Schedule], the boolean result is false.
func owningKeyID(r row) (KeyID, bool) {
	switch r := r.(type) {
	case *Key:
		return r.ID, true
	case *Version, *Coverage, *Tombstone, *Certificate, *Attestation:
		// The primary keys of these rows begin with the key ID, and the conversion to an array drops the rest.
		return KeyID([]byte(r.primaryKey())), true
	}
	return KeyID{}, false
}

// readAndCheckHash reads the snapshot and returns a view without the rows for which skip returns
// true (see [readSnapshot]). It fails if the snapshot does not have the expected hash. If no hash is
// expected yet, it records the hash for later calls.
func (s *backingSnapshot) readAndCheckHash(skip func(row) bool) (view *View, err error) {
	hash := sha256.New()
	err = s.source(func(r io.Reader) (err error) {
		view, err = readSnapshot(io.TeeReader(r, hash), skip)
		return err
	})
	sum := dkek.Hash(hash.Sum(nil))
	if s.hash == (dkek.Hash{}) { // this is the first read
		s.hash = sum
		return view, err // not wrapped, because the snapshot has never been verified
	}
	if err != nil {
		return nil, fmt.Errorf("%w: it cannot be read again: %w", s.corruptErr, err)
	}
	if sum != s.hash {
		return nil, fmt.Errorf("%w: it has changed since it was verified", s.corruptErr)
	}
	return view, nil
}

// ScanKeys calls onKey for each key, and then onVersion for each key version. If v is partial, it reads the omitted
// rows from their snapshot, and can fail. It must not be called on [BackupSummary.State], which has no keys.
func (v *View) ScanKeys(onKey func(*Key), onVersion func(*Version)) error {
	for key := range v.Keys("" /* prefix */, "" /* after */) {
		onKey(key)
	}
	if backing := v.unloadedRows; backing != nil {
		const skipRow = true
		_, err := backing.readAndCheckHash(func(r row) bool {
			if !backing.isOmitted(r) {
				return skipRow
			}
			// The reader reuses the memory of r for the next row, so the callbacks receive copies.
			switch r := r.(type) {
			case *Key:
				onKey(new(*r))
			case *Version:
				onVersion(r.cloneUnpacked())
			}
			return skipRow
		})
		if err != nil {
			return err
		}
	}
	for version := range v.AllVersions(VersionRef{}) {
		onVersion(version)
	}
	return nil
}

// allLoadedRows returns an iterator over the rows that v has in memory, sorted by table and primary key.
func (v *View) allLoadedRows() iter.Seq[row] {
	return func(yield func(row) bool) {
		for table := Table(1); table <= lastTable; table++ {
			for r := range scanRows[row](v, table, byPrimaryKey, "" /* start */) {
				if !yield(r) {
					return
				}
			}
		}
	}
}

// writeMergedRows writes the loaded rows of the partial view v to w, together with the rows that v
// omits. Both sequences are sorted by table and primary key, and so is the output. scratch is
// overwritten during encoding. After an error, the output must be discarded.
func (s *backingSnapshot) writeMergedRows(w *bufio.Writer, scratch *bytes.Buffer, v *View) error {
	nextLoaded, stop := iter.Pull(v.allLoadedRows())
	defer stop()

	// The callback below cannot abort the read, so an error only suppresses further writes.
	var mergeErr error
	write := func(r row) {
		if mergeErr == nil {
			mergeErr = writeChunk(w, scratch, r)
		}
	}
	loaded, haveLoaded := nextLoaded() // the first loaded row that has not been written
	compareLoadedTo := func(r row) int {
		return cmp.Or(cmp.Compare(loaded.table(), r.table()), cmp.Compare(loaded.primaryKey(), r.primaryKey()))
	}

	// Read the snapshot again. For each omitted row r, write the loaded rows that sort before r, and
	// then r. The callback skips every row, so that the read retains none in memory.
	const skipRow = true
	_, readErr := s.readAndCheckHash(func(r row) bool {
		if !s.isOmitted(r) {
			return skipRow // v has the current form of this row, unless a command has removed it
		}
		for haveLoaded && compareLoadedTo(r) < 0 {
			write(loaded)
			loaded, haveLoaded = nextLoaded()
		}
		if haveLoaded && compareLoadedTo(r) == 0 {
			// A command wrote this row without seeing the existing one, so v cannot be trusted.
			mergeErr = fmt.Errorf("internal error: a command replaced a row of table %s that was not in memory",
				r.table())
		}
		write(r)
		return skipRow
	})
	for haveLoaded {
		write(loaded)
		loaded, haveLoaded = nextLoaded()
	}
	return cmp.Or(readErr, mergeErr)
}
