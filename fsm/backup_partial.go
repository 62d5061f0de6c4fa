package fsm

import (
	"crypto/sha256"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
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

// readerFromStart returns a new reader for the whole of file.
func readerFromStart(file io.ReaderAt) io.Reader { return io.NewSectionReader(file, 0, math.MaxInt64) }

// readPart rereads the snapshot in a backup file, and returns a view without the rows for which skip returns true (see
// [readSnapshot]). s must be the verified statement of that file. Every error wraps [ErrBackup].
func (s BackupStatement) readPart(file io.ReaderAt, skip func(row) bool) (*View, error) {
	r, hash := readerFromStart(file), sha256.New()
	if _, err := readBackupHeader(r); err != nil {
		return nil, fmt.Errorf("%w: it cannot be read again: %w", ErrBackup, err)
	}
	view, err := readSnapshot(io.TeeReader(r, hash), skip)
	if err != nil {
		return nil, fmt.Errorf("%w: it cannot be read again: %w", ErrBackup, err)
	}
	if dkek.Hash(hash.Sum(nil)) != s.Hash {
		return nil, fmt.Errorf("%w: it has changed since it was verified", ErrBackup)
	}
	return view, nil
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
			view, err := s.readPart(file, part.skip)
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
	case *Revocation:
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

// ReadSnapshotWithoutKeys verifies a snapshot, and returns its state without the keys and the rows of their versions,
// which may need too much memory. Like [BackupSummary.State], the view must not be restored or written as a snapshot.
func ReadSnapshotWithoutKeys(r io.Reader) (*View, error) {
	view, err := readSnapshot(r, func(r row) (skip bool) {
		_, belongsToKey := owningKeyID(r)
		_, isCARecord := r.(caRow)
		return belongsToKey || isCARecord
	})
	if err != nil {
		return nil, fmt.Errorf("fsm: read snapshot: %w", err)
	}
	return view, nil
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
