package fsm

import (
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"
)

// ReadBackupPartial is [ReadBackup] for a restore that has no memory for all keys. Its state has the keys and versions that
// a restore changes or names: those that are deleted or marked. Its counts, digest and snapshots are those of the whole
// state. A snapshot reads the other rows from the file, and fails if that has changed.
func ReadBackupPartial(file io.ReaderAt) (*Backup, error) {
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
	b, err := readBackup(readerFromStart(file), skips)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	f := b.snapshotIn(file, skips)
	if len(named) > 0 { // keys come before their versions
		v, err := f.readAndCheckHash(skips)
		if err != nil {
			return nil, fmt.Errorf("fsm: read backup: %w", err)
		}
		b.Machine.view.Store(v.undoBackupDowngrade())
	}
	b.Machine.State().unloadedRows = f
	return b, nil
}

func readerFromStart(file io.ReaderAt) io.Reader { return io.NewSectionReader(file, 0, math.MaxInt64) }

// snapshotIn returns the snapshot of a backup that was verified.
func (s BackupStatement) snapshotIn(file io.ReaderAt, lacks func(row) bool) *backingSnapshot {
	return &backingSnapshot{hash: s.Hash, isOmitted: lacks, corruptErr: ErrBackup, source: func(read func(io.Reader) error) error {
		r := readerFromStart(file)
		if _, err := readBackupHeader(r); err != nil {
			return err
		}
		return read(r)
	}}
}

// maxBackupParts keeps the time for all parts linear in the size of the file. Each part takes a pass, because versions are
// not stored in the order of their keys' names.
const maxBackupParts = 16

// Parts yields the keys of the verified backup in the order of their names, in views of about this many versions.
// Such a view has only the rows about its keys. The whole file is read and compared with the signed hash before each
// view, so views are larger if there would be more than 16. With names, there is one view, of those keys.
func (s *BackupSummary) Parts(file io.ReaderAt, versions int, names ...string) iter.Seq2[*View, error] {
	perKey := max(1, s.State.Count(TableVersions)/max(1, s.State.Count(TableKeys)))
	size := max(1, len(names), versions/perKey, (s.State.Count(TableKeys)+maxBackupParts-1)/maxBackupParts)
	names = slices.Sorted(slices.Values(names))
	return func(yield func(*View, error) bool) {
		for last, more := "", true; more; {
			held := map[KeyID]bool{}
			more = false
			v, err := s.snapshotIn(file, nil).readAndCheckHash(func(r row) bool {
				switch r := r.(type) {
				case *Key:
					if _, named := slices.BinarySearch(names, r.Name); r.Name > last && (named || len(names) == 0) {
						if more = len(held) == size; !more {
							held[r.ID], last = true, strings.Clone(r.Name)
						}
					}
				case *Schedule:
					return !held[r.Key]
				case *IssuerChain:
					return false
				}
				id, owned := owningKeyID(r)
				return !owned || !held[id]
			})
			if !yield(v, err) || err != nil {
				return
			}
		}
	}
}
