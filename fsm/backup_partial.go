package fsm

import (
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"
)

// OpenBackup is [ReadBackup] for a restore that has no memory for all keys. Its state has the keys and versions that
// a restore changes or names: those that are deleted or marked. Its counts, digest and snapshots are those of the whole
// state. A snapshot reads the other rows from the file, and fails if that has changed.
func OpenBackup(file io.ReaderAt) (*Backup, error) {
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
	b, err := readBackup(fromStart(file), skips)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}
	f := b.fileAt(file, skips)
	if len(named) > 0 { // keys come before their versions
		v, err := f.read(skips)
		if err != nil {
			return nil, fmt.Errorf("fsm: read backup: %w", err)
		}
		b.Machine.view.Store(v.fromBackup())
	}
	b.Machine.State().rest = f
	return b, nil
}

func fromStart(file io.ReaderAt) io.Reader { return io.NewSectionReader(file, 0, math.MaxInt64) }

// fileAt returns the snapshot of a backup that was verified.
func (s BackupStatement) fileAt(file io.ReaderAt, lacks func(row) bool) *backupFile {
	return &backupFile{hash: s.Hash, lacks: lacks, damaged: ErrBackup, source: func(read func(io.Reader) error) error {
		r := fromStart(file)
		if _, err := readBackupHead(r); err != nil {
			return err
		}
		return read(r)
	}}
}

// maxParts keeps the time for all parts linear in the size of the file. Each part takes a pass, because versions are
// not stored in the order of their keys' names.
const maxParts = 16

// Parts yields the keys of the verified backup in the order of their names, in views of about this many versions.
// Such a view has only the rows about its keys. The whole file is read and compared with the signed hash before each
// view, so views are larger if there would be more than 16. With names, there is one view, of those keys.
func (s *BackupSummary) Parts(file io.ReaderAt, versions int, names ...string) iter.Seq2[*View, error] {
	perKey := max(1, s.State.Count(TableVersions)/max(1, s.State.Count(TableKeys)))
	size := max(1, len(names), versions/perKey, (s.State.Count(TableKeys)+maxParts-1)/maxParts)
	names = slices.Sorted(slices.Values(names))
	return func(yield func(*View, error) bool) {
		for last, more := "", true; more; {
			held := map[KeyID]bool{}
			more = false
			v, err := s.fileAt(file, nil).read(func(r row) bool {
				switch r := r.(type) {
				case *Key:
					if _, named := slices.BinarySearch(names, r.Name); r.Name > last && (named || len(names) == 0) {
						if more = len(held) == size; !more {
							held[r.ID], last = true, strings.Clone(r.Name)
						}
					}
				case *Schedule:
					return !held[r.Key]
				case *Issuers:
					return false
				}
				id, owned := ownerOf(r)
				return !owned || !held[id]
			})
			if !yield(v, err) || err != nil {
				return
			}
		}
	}
}
