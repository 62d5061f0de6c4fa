package fsm

import "cmp"

// A DestroyedVersion is a key version that the previous cluster destroyed before a rebuild. It consists of the
// rows of the key and the version in that cluster's backup.
//
// A rebuild creates a new cluster from that backup, and imports the live versions, which still have a wrapped key.
// It also records the destroyed ones, so that their names and numbers are not reused, and so that a later import
// of their key material is recognised.
type DestroyedVersion struct {
	Key     *Key     `cbor:"1,keyasint"`
	Version *Version `cbor:"2,keyasint"`
}

// isInherited reports whether a previous cluster destroyed the version. storeDestroyedVersion leaves the
// incarnation of such a version at 0. Every other version has the incarnation, 1 or higher, in which this
// cluster generated or imported it.
func (v *Version) isInherited() bool { return !v.State.Live() && v.Material.Incarnation == 0 }

// validate checks that the version is not live, and that both rows are well formed and within this cluster's limits.
func (d *DestroyedVersion) validate(t *txn) *Error {
	key, version := d.Key, d.Version
	if key == nil || version == nil {
		return refuse(BadRequest, "invalid record of a destroyed key version: the key or the version is missing")
	}
	numbersInRange := version.N > 0 && max(version.N, key.Newest, key.Reserved) <= t.MaxNumber()
	isSupported := SupportsKeyType(&t.View, key.Type) && key.Usage.isSubsetOf(SupportedVerbs(key.Type))
	if version.State.Live() || !numbersInRange || !isSupported {
		return refuse(BadRequest,
			"the destroyed version of key %.128q has an invalid state, number or type, "+
				"so its record cannot be imported from the previous cluster", key.Name)
	}
	// The command Inherit does not declare the command version that its batch requires. An older build refuses a batch
	// that it cannot decode, so this build must refuse it too.
	if key.Policy.MinVersion() > t.clusterVersion() {
		return refuse(BadRequest, "the options of key %.128q require a higher command version", key.Name)
	}
	if len(version.Material.Public) > 0 {
		if err := validatePublicKey(version.Material.Public, key.Type); err != nil {
			return err
		}
	}
	return cmp.Or( // the first error, if any
		validateKeyName(t.clusterVersion(), key.Name),
		validateLabels(key.Labels),
		key.Policy.validate(),
		validateTime(key.Created),
		validateTime(version.Created),
		validateTime(version.FirstCreated()),
	)
}

// storeDestroyedVersion adds d.Version to the key that has the name of d.Key, creating that key if necessary.
func (t *txn) storeDestroyedVersion(d *DestroyedVersion) *Error {
	if err := d.validate(t); err != nil {
		return err
	}
	old := d.Version
	key := t.keyForDestroyedVersion(d)
	_, numberTaken := t.Version(key.ID, old.N)
	// old.Request is the ID of the request that created the version. A key's ID is the request ID of its first
	// version, so this check also ensures that the ID of a new key is unused.
	_, requestTaken := t.VersionByRequest(old.Request)
	if numberTaken || requestTaken || key.Type != d.Key.Type {
		return refuse(Exists,
			"the destroyed version %s conflicts with an existing one, "+
				"so its record cannot be imported from the previous cluster", versionName(key.Name, old.N))
	}

	// Rotations must skip every version number that the previous cluster used or reserved.
	highestOldNumber := d.Key.Next() - 1
	key.Reserved = max(key.Reserved, highestOldNumber)
	key.Newest = max(key.Newest, old.N)
	t.putRow(&key)

	// A version is Destroyed once all devices have confirmed its erasure. The previous cluster's devices can no
	// longer do so, so any missing confirmations count as waived, which is the state DestroyedExcept.
	state := Destroyed
	if old.State != Destroyed {
		state = DestroyedExcept
	}
	t.putRow(&Version{
		Key:      key.ID,
		N:        old.N,
		State:    state,
		Request:  old.Request,
		Created:  old.Created,
		Imported: old.Imported,
		// Retain only the values by which an import recognises the same key material.
		Material: Material{Public: old.Material.Public, Check: old.Material.Check, KCV: old.Material.KCV},
	})
	t.putRow(&Tombstone{Key: key.ID, N: old.N, Index: t.logIndex, Time: t.now})
	return nil
}

// keyForDestroyedVersion returns a copy of this cluster's key with the name of d.Key. If there is none, because
// the rebuild imported no live version of that key, it returns a new row that is based on d.Key.
func (t *txn) keyForDestroyedVersion(d *DestroyedVersion) Key {
	if existing, ok := t.Key(d.Key.Name); ok {
		return *existing
	}
	key := *d.Key
	key.ID = KeyID(d.Version.Request) // a key has the request ID of the version with which it is created
	key.Newest = 0                    // no version yet
	// The rebuilt cluster may have fewer members than the number of copies that the key required.
	key.Policy.Copies = min(key.Policy.Copies, t.rowCount(TableMembers))
	return key
}
