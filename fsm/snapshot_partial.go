package fsm

import (
	"fmt"
	"io"
)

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
