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

// SnapshotSource calls read with a snapshot, each time from its beginning.
type SnapshotSource func(read func(io.Reader) error) error

// backingSnapshot is the snapshot that has the rows which a view lacks.
type backingSnapshot struct {
	source     SnapshotSource
	hash       dkek.Hash      // zero until it was read
	isOmitted  func(row) bool // whether the view lacks a row of the snapshot
	corruptErr error          // ErrBackup or ErrCorruptSnapshot
}

// owningKeyID returns the key of a row, if the row is of a table that a view may have in part.
func owningKeyID(r row) (KeyID, bool) {
	switch r := r.(type) {
	case *Key:
		return r.ID, true
	case *Version, *Coverage, *Tombstone, *Certificate, *Attestation:
		return KeyID([]byte(r.primaryKey())), true
	}
	return KeyID{}, false
}

// readAndCheckHash is readSnapshot that fails if the snapshot is not the one that was read before.
func (f *backingSnapshot) readAndCheckHash(skips func(row) bool) (v *View, err error) {
	hash := sha256.New()
	err = f.source(func(r io.Reader) (err error) {
		v, err = readSnapshot(io.TeeReader(r, hash), skips)
		return err
	})
	if f.hash == (dkek.Hash{}) {
		f.hash = dkek.Hash(hash.Sum(nil))
	} else if err != nil {
		return nil, fmt.Errorf("%w: it cannot be read again: %w", f.corruptErr, err)
	} else if dkek.Hash(hash.Sum(nil)) != f.hash {
		return nil, fmt.Errorf("%w: it has changed since it was verified", f.corruptErr)
	}
	return v, err
}

// writeMergedRows merges the rows of a view with those that it lacks.
func (f *backingSnapshot) writeMergedRows(w *bufio.Writer, buffer *bytes.Buffer, v *View) (failed error) {
	next, stop := iter.Pull(func(yield func(row) bool) {
		for table := Table(1); table <= lastTable; table++ {
			for r := range scanRows[row](v, table, byPrimaryKey, "") {
				if !yield(r) {
					return
				}
			}
		}
	})
	defer stop()
	write := func(r row) {
		if failed == nil {
			failed = writeChunk(w, buffer, r)
		}
	}
	own, more := next()
	compare := func(r row) int {
		return cmp.Or(cmp.Compare(own.table(), r.table()), cmp.Compare(own.primaryKey(), r.primaryKey()))
	}
	_, err := f.readAndCheckHash(func(r row) bool {
		if !f.isOmitted(r) {
			return true
		}
		for ; more && compare(r) < 0; own, more = next() {
			write(own)
		}
		if more && compare(r) == 0 {
			failed = fmt.Errorf("a command has replaced a row of table %s that was not in memory", r.table())
		}
		write(r)
		return true
	})
	for ; more; own, more = next() {
		write(own)
	}
	return cmp.Or(err, failed)
}
