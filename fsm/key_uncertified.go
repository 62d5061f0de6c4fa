package fsm

import "iter"

// UncertifiedKeys returns an iterator over the keys whose newest version is enabled and has no certificate,
// although an older enabled version has one. That is the state of a certified key after a rotation.
func (v *View) UncertifiedKeys() iter.Seq[*Key] {
	return scanIndex[*Key](v, TableKeys, indexUncertifiedKeys, "")
}

// uncertifiedKey returns the key with the given ID if it belongs in [View.UncertifiedKeys], and otherwise nil.
func (v *View) uncertifiedKey(id KeyID) *Key {
	// Every version is later than 0, so this tests whether any enabled version has a certificate.
	if !v.isCertSuperseded(&Certificate{Key: id}) {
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

// updateUncertifiedIndex updates indexUncertifiedKeys after a row was written or removed. Unlike the entries
// of indexKeysOf, those of this index depend on the rows of three tables.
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
	entry := indexUncertifiedKeys + string(id[:])
	if key := t.uncertifiedKey(id); key != nil {
		t.tables.put(tableIndexes, byPrimaryKey, entry, storedRow{packed: []byte(key.Name)})
	} else if _, listed := t.tables.find(tableIndexes, byPrimaryKey, entry); listed {
		t.tables.remove(tableIndexes, byPrimaryKey, entry) // copies pages even if the entry is absent
	}
}

// addUncertifiedEntries adds the entries of indexUncertifiedKeys for a view that was read from a snapshot.
func (b *viewBuilder) addUncertifiedEntries(v *View) {
	var previous *Certificate
	for cert := range scanRows[*Certificate](v, TableCertificates, byPrimaryKey, "") {
		if previous != nil && previous.Key == cert.Key {
			continue
		}
		previous = cert
		if key := v.uncertifiedKey(cert.Key); key != nil {
			b.indexes.add(indexUncertifiedKeys+string(key.ID[:]), storedRow{packed: []byte(key.Name)})
		}
	}
}
