package fsm

import (
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"
)

// A backup file consists of a signed [BackupStatement] and a snapshot, which is the encoded state. The
// statement contains the snapshot's hash. [Backup] and [BackupSummary] both embed the statement.
//
// A backup can contain more keys than fit into memory. The functions in this file load only some of
// the keys, and read the file again when they need the others. Each further pass is checked against
// the signed hash, in case the file has changed since it was verified.
//
// They select rows with a callback that returns true for the rows to skip. The callback sees the
// rows table by table: first all keys, ordered by name, and later all versions, ordered by key ID.

// ReadBackupPartial is like [ReadBackup], but leaves most keys in the file. It loads only the
// versions that a restore may need to update, and the keys to which they belong. These versions are:
//
//   - those that are deleted or pending deletion (a restore can, for example, postpone a deletion);
//   - those that have a [Version.Mark], because a restore clears it. A mark is a tag with which a
//     client program recognises the versions that it has disabled.
//
// It also omits the [Coverage] rows, which record the devices that hold each version. There can be as many
// of them as there are versions, and a restore does not update them.
//
// The returned state has the row counts and the digest of the complete state. If it is later written as
// a new snapshot, that is complete too, because the omitted rows are then copied from file. So file must
// remain open and unchanged.
func ReadBackupPartial(file io.ReaderAt) (*Backup, error) {
	// A key is needed if one of its versions is, but the keys come first in the file. Reading therefore
	// takes two passes, which use the same callback:
	//
	//  1. neededKeys is still empty when the keys are read, so all of them are skipped. The callback then
	//     sees the versions, and fills neededKeys.
	//  2. neededKeys is complete, so the needed keys are loaded too. From now on, the callback reports
	//     exactly which rows the result omits.
	neededKeys := map[KeyID]bool{}
	skip := func(r row) bool {
		switch r := r.(type) {
		case *Version:
			// In every state other than these two, a version is deleted or pending deletion.
			untouchedByRestore := r.Mark == "" && (r.State == Enabled || r.State == Disabled)
			if !untouchedByRestore {
				neededKeys[r.Key] = true
			}
			return untouchedByRestore
		case *Key:
			return !neededKeys[r.ID]
		}
		return r.table() == TableCoverage
	}

	// The first pass also verifies the file.
	b, err := readBackup(readerFromStart(file), false /* allowUnsigned */, skip)
	if err != nil {
		return nil, fmt.Errorf("fsm: read backup: %w", err)
	}

	// backing reads the file again: now for the second pass, and later to copy the omitted rows.
	backing := b.snapshotIn(file, skip /* isOmitted */)
	if len(neededKeys) > 0 { // otherwise the first pass has already loaded all that is needed
		view, err := backing.readAndCheckHash(skip)
		if err != nil {
			return nil, fmt.Errorf("fsm: read backup: %w", err)
		}
		// Replace the state from the first pass. An old backup may be labelled with a lower command
		// version than its cluster had. undoBackupDowngrade restores the real version, as readBackup did for the
		// first pass.
		b.Machine.view.Store(view.undoBackupDowngrade())
	}
	b.Machine.State().unloadedRows = backing // State returns b.Machine.view, from whichever pass was last
	return b, nil
}

// readerFromStart returns a new reader for the whole of file.
func readerFromStart(file io.ReaderAt) io.Reader { return io.NewSectionReader(file, 0, math.MaxInt64) }

// snapshotIn returns a handle for rereading the snapshot in a backup file. s must be the verified
// statement of that file. isOmitted reports which rows were not loaded, and so must be copied when a
// new snapshot is written. It may be nil if none will be written.
func (s BackupStatement) snapshotIn(file io.ReaderAt, isOmitted func(row) bool) *backingSnapshot {
	return &backingSnapshot{
		hash:       s.Hash,
		isOmitted:  isOmitted,
		corruptErr: ErrBackup,
		source: func(read func(io.Reader) error) error {
			r := readerFromStart(file)
			if _, err := readBackupHeader(r); err != nil {
				return err
			}
			return read(r)
		},
	}
}

// maxBackupParts is the maximum number of views that [BackupSummary.Parts] yields. Each view takes a
// full pass over the file, because versions are not stored in the order of their keys' names. The
// limit keeps the total time linear in the size of the file.
const maxBackupParts = 16

// Parts iterates over the keys of the backup in parts, in the order of their names. file must be
// the backup file from which s was read. The iteration ends after the first error.
//
// Each part is a view that contains some of the keys, the rows that belong to those keys, and the
// issuer chains of all certificates. Approval rules are not included: they are in s.State. Before it
// yields a view, Parts reads the whole file and checks it against the signed hash.
//
// A view has about versionsPerPart key versions, or more if there would otherwise be more than
// maxBackupParts views. If names are given, Parts yields a single view with just the keys of those names.
func (s *BackupSummary) Parts(file io.ReaderAt, versionsPerPart int, names ...string) iter.Seq2[*View, error] {
	numKeys := s.State.Count(TableKeys)
	versionsPerKey := max(1, s.State.Count(TableVersions)/max(1, numKeys)) // on average
	minKeysPerPart := (numKeys + maxBackupParts - 1) / maxBackupParts
	keysPerPart := max(
		1,
		len(names),                     // all named keys must fit into one part
		versionsPerPart/versionsPerKey, // the requested size, converted to keys
		minKeysPerPart,                 // with fewer, there would be too many parts
	)
	names = slices.Sorted(slices.Values(names))

	return func(yield func(*View, error) bool) {
		lastName := ""
		for {
			part := &backupPartFilter{
				names:    names,
				maxKeys:  keysPerPart,
				lastName: lastName,
				selected: map[KeyID]bool{},
			}
			view, err := s.snapshotIn(file, nil /* isOmitted */).readAndCheckHash(part.skip)
			if !yield(view, err) {
				return
			}
			if err != nil || !part.hasMore {
				return
			}
			lastName = part.lastName
		}
	}
}

// A backupPartFilter selects the rows for one view of [BackupSummary.Parts], in one pass over the file.
type backupPartFilter struct {
	names    []string       // sorted names of the wanted keys; empty if all keys are wanted
	maxKeys  int            // maximum number of keys in this part
	lastName string         // name of the last key selected so far, for this part or an earlier one
	selected map[KeyID]bool // the keys in this part
	hasMore  bool           // whether a wanted key did not fit into this part
}

// skip reports whether r is to be left out of the part. It selects the keys as it encounters them,
// which is before it encounters the rows that belong to them.
func (f *backupPartFilter) skip(r row) bool {
	switch r := r.(type) {
	case *Key:
		f.selectIfWanted(r)
	case *Schedule: // a key's rotation schedule; owningKeyID handles only keys and rows about versions
		return !f.selected[r.Key]
	case *EncryptionCount:
		return !f.selected[r.Key]
	case *IssuerChain: // the CA certificates above a certificate; several keys can share them
		return false
	}
	id, belongsToKey := owningKeyID(r)
	return !belongsToKey || !f.selected[id]
}

// selectIfWanted adds key to the part if it is wanted, was not in an earlier part, and still fits.
func (f *backupPartFilter) selectIfWanted(key *Key) {
	_, isNamed := slices.BinarySearch(f.names, key.Name)
	wanted := isNamed || len(f.names) == 0
	if !wanted || key.Name <= f.lastName {
		return
	}
	if len(f.selected) == f.maxKeys {
		f.hasMore = true
		return
	}
	f.selected[key.ID] = true
	f.lastName = strings.Clone(key.Name) // a callback must not retain the row that it is passed
}
