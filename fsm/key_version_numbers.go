package fsm

import (
	"fmt"
)

// Stored ciphertexts refer to a key version by its number, so a number must keep denoting the same
// key material. That takes care when versions are imported from elsewhere, and when a recovery or
// restore has lost versions that were already in use. This file has two commands for these cases.
// KeyImportAt imports a version under its original number, and KeyReserve makes rotations skip the
// numbers of missing versions. Both can leave gaps in the numbering.
//
// Which imports a key accepts depends on the origin of its versions. Two origins are special:
//
//   - An adopted version is one of the cluster's own. A recovery or restore lost it from the state, and
//     it was imported again from a device that still held it.
//   - An inherited version was destroyed in a previous cluster. A rebuild has copied the record of that
//     version, which has no wrapped key, into this cluster.

// versionGapsSince is the first command version in which a key's version numbers can have gaps.
const versionGapsSince = 7

// Next returns the version number that the next rotation of k will assign. Rotations skip all numbers
// up to k.Reserved.
func (k *Key) Next() uint64 { return max(k.Newest, k.Reserved) + 1 }

// Foreign reports whether the version originates outside the cluster. That is true of an imported
// version unless it was adopted (see [KeyImportAt.Adopted]). It is also true of a destroyed version
// that a rebuild inherited from the previous cluster.
func (v *Version) Foreign() bool { return (v.Imported != nil && !v.Adopted) || v.isInherited() }

// KeyReserve is the command that makes rotations of a key skip version numbers. It is used for the
// numbers of versions that are missing from the state, for example after a restore. It has no
// effect if rotations are already past those numbers. Since command version 7.
type KeyReserve struct {
	Name    string `cbor:"1,keyasint"`
	Through uint64 `cbor:"2,keyasint"` // highest version number to skip
}

// Kind implements [Body].
func (*KeyReserve) Kind() Kind { return KindKeyReserve }

func (b *KeyReserve) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Rotate, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkVersionNumberLimit(b.Through); err != nil {
		return Value{}, err
	}
	if b.Through < key.Next() {
		return Value{}, nil
	}

	updated := *key
	updated.Reserved = b.Through
	t.putRow(&updated)
	t.audit("key reserve", b.Name, fmt.Sprintf("versions %d to %d", key.Next(), b.Through),
		newAttrs("versions", formatInt(key.Next())+"-"+formatInt(b.Through)))
	return Value{}, nil
}

// KeyImportAt is a variant of the [KeyImport] command that accepts any unused version number, so
// that versions can be imported in any order and with gaps. It creates the key if it does not
// exist. Since command version 7.
type KeyImportAt struct {
	Import KeyImport `cbor:"1,keyasint"`

	// Reserved is the highest version number that the key had at its origin. Rotations skip the
	// numbers up to it, as after a [KeyReserve].
	Reserved uint64 `cbor:"2,keyasint,omitempty"`

	// Adopted indicates that the version belonged to this key before a recovery or restore lost it,
	// and that the proposing node's device still held it. The state machine cannot verify this. A
	// key that the cluster generated accepts an imported version only if it is adopted.
	Adopted bool `cbor:"3,keyasint,omitempty"`
}

// Kind implements [Body].
func (*KeyImportAt) Kind() Kind { return KindKeyImportAt }

func (b *KeyImportAt) minVersion() uint64 { return b.Import.minVersion() }

func (b *KeyImportAt) apply(t *txn) (Value, *Error) {
	// importVersion is shared with KeyImport. It calls prepareKeyRow for the checks that are specific
	// to this command, and then stores the key's row and the version.
	return b.Import.importVersion(t, b.prepareKeyRow, b.Adopted)
}

// prepareKeyRow checks the version number and the key material, and returns the key's row as it
// will be after the import. It does not store the row.
func (b *KeyImportAt) prepareKeyRow(t *txn) (*Key, *Error) {
	keyImport := &b.Import
	if b.Adopted && t.cluster().Incarnation == 1 { // there has been no recovery or restore
		return nil, refuse(NotAllowed,
			"cannot adopt the key as a lost version: the cluster has never been recovered or restored")
	}
	if err := t.checkImportNumber(b); err != nil {
		return nil, err
	}

	key, exists := t.Key(keyImport.Name)
	if exists {
		if err := keyImport.Material.validate(t, key.Type); err != nil {
			return nil, err
		}
	} else {
		newKey, err := keyImport.prepareNewKeyRow(t) // also validates the material
		if err != nil {
			return nil, err
		}
		key = newKey
	}

	updated := *key
	updated.Newest = max(updated.Newest, keyImport.Version)
	updated.Reserved = max(updated.Reserved, updated.Newest, b.Reserved)
	return &updated, nil
}

// FreeNumber checks that the version number in b is free, and that the key accepts an imported
// version under that number. It changes nothing. It does not examine the key material, so a node can
// call it before its device has unwrapped the key.
func (v *View) FreeNumber(b *KeyImportAt) error {
	if err := v.checkImportNumber(b); err != nil {
		return err
	}
	return nil // a nil *Error would be a non-nil error
}

// checkImportNumber implements [View.FreeNumber], with the concrete error type that commands
// return.
func (v *View) checkImportNumber(b *KeyImportAt) *Error {
	keyImport := &b.Import
	if keyImport.Version == 0 || max(keyImport.Version, b.Reserved) > v.MaxNumber() {
		return refuse(BadRequest, "a version number must be between 1 and %d", v.MaxNumber())
	}
	key, ok := v.Key(keyImport.Name)
	if !ok {
		return nil // the import creates the key
	}

	if err := keyImport.checkMatchesKey(key); err != nil {
		return err
	}
	if existing, ok := v.Version(key.ID, keyImport.Version); ok {
		return refuse(Exists, "key version %s already exists and is %s: version numbers cannot be reused",
			versionName(keyImport.Name, keyImport.Version), existing.State)
	}
	if err := v.checkVersionLimits(key, keyImport.Version); err != nil {
		return err
	}
	if b.Adopted {
		return nil
	}
	return v.checkAcceptsForeignVersion(key, keyImport)
}

// checkAcceptsForeignVersion checks that an existing key may get a version from outside the cluster.
func (v *View) checkAcceptsForeignVersion(key *Key, keyImport *KeyImport) *Error {
	// Others may know such a version, so it must not become part of a key that the cluster generated.
	// The key's oldest version shows the key's origin.
	if oldest, ok := v.oldestKeyVersion(key.ID); ok && !oldest.Foreign() {
		return refuse(WrongState,
			"key %s was generated in this cluster, and cannot have imported versions: import the key under a new name",
			keyImport.Name)
	}
	if keyImport.Version < key.Newest {
		return nil // the import fills a gap
	}

	// Suppose that a rebuild has inherited the destroyed version 1, and has reserved number 2 for a
	// version that it has not imported. The key then appears deleted, but must still accept version 2.
	if newest, ok := v.Version(key.ID, key.Newest); ok && newest.isInherited() && keyImport.Version <= key.Reserved {
		return nil
	}

	// The import becomes the newest version. That is refused if the key is deleted, or if the version
	// that it would replace as the newest is the cluster's own.
	return v.checkImportAsNewest(key)
}

// oldestKeyVersion returns the lowest-numbered version of a key, and reports whether there is one.
func (v *View) oldestKeyVersion(id KeyID) (*Version, bool) {
	for version := range v.Versions(id) {
		return version, true
	}
	return nil, false
}

// This file enforces the limits on the versions of a key. The rules depend on the cluster's command
// version, because an old log entry must have the same result whenever it is replayed.

// liveOnlyLimitsSince is the first command version in which [MaxKeys] and [MaxVersionsPerKey] count
// only live keys and versions. A version is live until it is destroyed, and a key is live while it
// has a live version.
//
// In earlier command versions, destroyed versions count too, so MaxVersionsPerKey is enforced as a
// limit on the version number.
const liveOnlyLimitsSince = 9

// MaxNumber returns the highest version number that the cluster currently allows for a key.
func (v *View) MaxNumber() uint64 {
	if v.clusterVersion() < liveOnlyLimitsSince {
		return MaxVersionsPerKey
	}
	return MaxKeyVersionNumber
}

// checkVersionLimits returns an error if adding a version with number n to key would exceed a
// limit.
func (v *View) checkVersionLimits(key *Key, n uint64) *Error {
	if err := v.checkVersionNumberLimit(n); err != nil {
		return err
	}
	if v.clusterVersion() < liveOnlyLimitsSince {
		return nil
	}

	switch live := v.LiveVersions(key.ID); {
	case live == 0:
		// An import can add a version to a destroyed key, which then counts towards MaxKeys again.
		return v.keyQuota().checkCapacity()
	case live >= MaxVersionsPerKey:
		return refuse(TooMany, "a key can have at most %d versions: delete an old one; "+
			"it counts until its waiting period (--after) is over", MaxVersionsPerKey)
	}
	return nil
}

// checkVersionNumberLimit returns an error if version number n exceeds [View.MaxNumber].
func (v *View) checkVersionNumberLimit(n uint64) *Error {
	switch {
	case n <= v.MaxNumber():
		return nil
	case v.clusterVersion() < liveOnlyLimitsSince:
		return refuse(TooMany,
			"a key can have at most %d versions, and destroyed versions count until all members are upgraded",
			MaxVersionsPerKey)
	}
	return refuse(TooMany, "a version number cannot exceed %d: create a key with another name", MaxKeyVersionNumber)
}

// MayRotate reports whether the limits and [Cluster.RekeyDue] allow a rotation to add a version to key. It checks
// neither permissions nor whether the key is deleted.
func (v *View) MayRotate(key *Key) bool {
	return v.checkNoRekeyDue() == nil && v.checkVersionLimits(key, v.NextVersion(key)) == nil
}
