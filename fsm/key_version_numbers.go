package fsm

import "fmt"

// versionGapsSince is the command version from which the numbers of a key's versions can have gaps.
const versionGapsSince = 7

// Next returns the number that a rotation gives to the new version.
func (k *Key) Next() uint64 { return max(k.Newest, k.Reserved) + 1 }

// Foreign reports whether the version was made outside the cluster.
func (v *Version) Foreign() bool { return v.Imported != nil && !v.Adopted }

// KeyReserve keeps rotations from giving numbers that belong to versions which the state lacks,
// as after a restore. Since version 7.
type KeyReserve struct {
	Name    string `cbor:"1,keyasint"`
	Through uint64 `cbor:"2,keyasint"` // the highest such number
}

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
	next := *key
	next.Reserved = b.Through
	t.putRow(&next)
	t.audit("key reserve", b.Name, fmt.Sprintf("versions %d to %d", key.Next(), b.Through),
		newAttrs("versions", formatInt(key.Next())+"-"+formatInt(b.Through)))
	return Value{}, nil
}

// KeyImportAt is a [KeyImport] under any number that no version of the key has. It makes the key if
// there is none. So versions can come in any order, and with gaps. Since version 7.
type KeyImportAt struct {
	Import KeyImport `cbor:"1,keyasint"`
	// Reserved is the highest number that the key had where it comes from, as in [KeyReserve].
	Reserved uint64 `cbor:"2,keyasint,omitempty"`
	// Adopted says that the version was this key's in an earlier incarnation, and that the proposer's
	// device has kept it. Only such a version joins a key that was made in this cluster.
	Adopted bool `cbor:"3,keyasint,omitempty"`
}

func (*KeyImportAt) Kind() Kind { return KindKeyImportAt }

func (b *KeyImportAt) minVersion() uint64 { return b.Import.minVersion() }

func (b *KeyImportAt) apply(t *txn) (Value, *Error) {
	return b.Import.importVersion(t, b.prepareKeyRow, b.Adopted)
}

// prepareKeyRow returns the key's row as it will be after the import.
func (b *KeyImportAt) prepareKeyRow(t *txn) (*Key, *Error) {
	i := &b.Import
	if b.Adopted && t.cluster().Incarnation == 1 {
		return nil, refuse(NotAllowed, "the cluster has no earlier incarnation")
	}
	if err := t.checkImportNumber(b); err != nil {
		return nil, err
	}
	key, ok := t.Key(i.Name)
	var err *Error
	if ok {
		err = i.Material.validate(t, key.Type)
	} else {
		key, err = i.prepareNewKeyRow(t)
	}
	if err != nil {
		return nil, err
	}
	next := *key
	next.Newest = max(next.Newest, i.Version)
	next.Reserved = max(next.Reserved, next.Newest, b.Reserved)
	return &next, nil
}

// FreeNumber refuses an import whose version cannot have its number. It does not look at the material.
func (v *View) FreeNumber(b *KeyImportAt) error {
	if err := v.checkImportNumber(b); err != nil {
		return err
	}
	return nil
}

func (v *View) checkImportNumber(b *KeyImportAt) *Error {
	i := &b.Import
	if i.Version == 0 || max(i.Version, b.Reserved) > v.MaxNumber() {
		return refuse(BadRequest, "the number of a version is 1 to %d", v.MaxNumber())
	}
	key, ok := v.Key(i.Name)
	if !ok {
		return nil
	}
	if err := i.checkMatchesKey(key); err != nil {
		return err
	}
	if taken, ok := v.Version(key.ID, i.Version); ok {
		return refuse(Exists, "there is a version %s, which is %s: numbers are not used again", versionName(i.Name, i.Version), taken.State)
	}
	if err := v.checkVersionLimits(key, i.Version); err != nil || b.Adopted {
		return err
	}
	for oldest := range v.Versions(key.ID) {
		if !oldest.Foreign() {
			return refuse(WrongState, "key %s was made in this cluster, and takes no version from outside: import the key under a name of its own", i.Name)
		}
		break
	}
	if i.Version < key.Newest {
		return nil
	}
	return v.checkImportAsNewest(key)
}
