package fsm

import "iter"

// A certificate belongs to one version of a key, so after a rotation the newest version has none. This
// file calls such a key "uncertified", and maintains an index that lists these keys without a scan.
//
// All indexes share the table tableIndexes. An entry of this index maps the prefix
// indexUncertifiedKeys, followed by the key's ID, to the key's name, by which TableKeys finds the key.

// UncertifiedKeys returns an iterator over the keys whose newest version is enabled and has no certificate,
// although an older enabled version has one.
func (v *View) UncertifiedKeys() iter.Seq[*Key] {
	return scanIndex[*Key](v, TableKeys, indexUncertifiedKeys, "" /* start */)
}

// uncertifiedKey returns the key with the given ID if it belongs in [View.UncertifiedKeys], and otherwise nil.
func (v *View) uncertifiedKey(id KeyID) *Key {
	if !v.hasEnabledCertifiedVersion(id) {
		return nil
	}
	key, ok := v.KeyByID(id)
	if !ok {
		return nil
	}
	if _, certified := v.Certificate(id, key.Newest); certified {
		return nil
	}
	if newest, ok := v.Version(id, key.Newest); !ok || newest.State != Enabled {
		return nil
	}
	return key
}

// hasEnabledCertifiedVersion reports whether any enabled version of a key has a certificate.
func (v *View) hasEnabledCertifiedVersion(id KeyID) bool {
	// isCertSuperseded searches for such a version with a number above N. Numbers start at 1.
	return v.isCertSuperseded(&Certificate{Key: id, N: 0})
}

// updateUncertifiedIndex is called after a row was written or removed. If the row is a key, a version
// or a certificate, it adds that key to the index or removes the key from it, as necessary.
func (t *txn) updateUncertifiedIndex(changed row) {
	var id KeyID
	switch r := changed.(type) {
	case *Key:
		id = r.ID
	case *Version:
		id = r.Key
	case *Certificate:
		id = r.Key
	default:
		return
	}
	indexKey := indexUncertifiedKeys + string(id[:])
	if key := t.uncertifiedKey(id); key != nil {
		t.tables.put(tableIndexes, byPrimaryKey, indexKey, storedRow{packed: []byte(key.Name)})
		return
	}
	// The table is a copy-on-write tree, in which even removing an absent entry copies tree nodes.
	// Checking first avoids that cost.
	if _, listed := t.tables.find(tableIndexes, byPrimaryKey, indexKey); listed {
		t.tables.remove(tableIndexes, byPrimaryKey, indexKey)
	}
}

// addUncertifiedEntries builds the index for a view that was read from a snapshot. Only a key with a
// certificate can qualify, so it scans the certificates instead of all keys.
func (b *viewBuilder) addUncertifiedEntries(v *View) {
	var previous *Certificate
	for cert := range scanRows[*Certificate](v, TableCertificates, byPrimaryKey, "" /* start */) {
		if previous != nil && previous.Key == cert.Key {
			continue // the certificates are sorted by key, and this key has been checked
		}
		previous = cert
		if key := v.uncertifiedKey(cert.Key); key != nil {
			b.indexes.add(indexUncertifiedKeys+string(key.ID[:]), storedRow{packed: []byte(key.Name)})
		}
	}
}
