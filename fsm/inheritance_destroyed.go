package fsm

import "cmp"

// A DestroyedVersion is a key version that a previous cluster destroyed, as the rows in that cluster's backup.
type DestroyedVersion struct {
	Key     *Key     `cbor:"1,keyasint"`
	Version *Version `cbor:"2,keyasint"`
}

// isInherited reports whether a previous cluster destroyed the version. Every other version was generated or
// imported in some incarnation of this cluster.
func (v *Version) isInherited() bool { return !v.State.Live() && v.Material.Incarnation == 0 }

func (d *DestroyedVersion) validate(t *txn) *Error {
	key, version := d.Key, d.Version
	if key == nil || version == nil {
		return refuse(BadRequest, "a destroyed version requires a key and a version")
	}
	isNumbered := version.N > 0 && max(version.N, key.Newest, key.Reserved) <= t.MaxNumber()
	isSupported := SupportsKeyType(&t.View, key.Type) && key.Usage.isSubsetOf(SupportedVerbs(key.Type))
	if version.State.Live() || !isNumbered || !isSupported {
		return refuse(BadRequest, "the destroyed version of key %.128q has an invalid state, number or type", key.Name)
	}
	if len(version.Material.Public) > 0 {
		if err := validatePublicKey(version.Material.Public, key.Type); err != nil {
			return err
		}
	}
	return cmp.Or(validateKeyName(t.clusterVersion(), key.Name), validateLabels(key.Labels), key.Policy.validate(),
		validateTime(key.Created), validateTime(version.Created), validateTime(version.FirstCreated()))
}

// storeDestroyedVersion adds a destroyed version to the key of its name, and creates that key if no live version
// of it was imported. The version keeps the values by which an import recognises the same key material.
func (t *txn) storeDestroyedVersion(d *DestroyedVersion) *Error {
	if err := d.validate(t); err != nil {
		return err
	}
	old := d.Version
	key := *d.Key
	key.ID, key.Newest = KeyID(old.Request), 0
	key.Policy.Copies = min(key.Policy.Copies, t.rowCount(TableMembers))
	if existing, ok := t.Key(key.Name); ok {
		key = *existing
	}
	_, numberTaken := t.Version(key.ID, old.N)
	_, requestTaken := t.VersionByRequest(old.Request) // this also keeps the IDs of keys unique
	if numberTaken || requestTaken || key.Type != d.Key.Type {
		return refuse(Exists, "the destroyed version %s conflicts with an existing one", versionName(key.Name, old.N))
	}
	key.Newest = max(key.Newest, old.N)
	key.Reserved = max(key.Reserved, d.Key.Next()-1)
	t.putRow(&key)

	state := Destroyed
	if old.State != Destroyed {
		state = DestroyedExcept // the previous devices can no longer confirm the erasure
	}
	t.putRow(&Version{
		Key: key.ID, N: old.N, State: state, Request: old.Request, Created: old.Created, Imported: old.Imported,
		Material: Material{Public: old.Material.Public, Check: old.Material.Check, KCV: old.Material.KCV},
	})
	t.putRow(&Tombstone{Key: key.ID, N: old.N, Index: t.logIndex, Time: t.now})
	return nil
}
