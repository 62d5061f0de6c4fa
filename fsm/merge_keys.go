package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"iter"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// mergeKeys merges the keys and their versions in two passes. The first adds the material of all states, and the
// second applies their restrictions. A state thus also restricts a version whose only usable blob is in another.
func (m *merger) mergeKeys() *Error {
	changed := make([][]*Key, len(m.evidence))
	for i, state := range m.evidence {
		keys, err := changedKeys(m.before, state)
		if err != nil {
			return err
		}
		changed[i] = keys
		for _, key := range keys {
			m.addKeyMaterial(key, state)
		}
	}
	m.dropOtherDKEKs()
	for i, state := range m.evidence {
		for _, key := range changed[i] {
			m.applyKeyRestrictions(key, state)
		}
	}
	return nil
}

// changedRowKeys yields the primary keys of the rows of state that base does not have in the same form. The keys must
// not be retained. It compares the rows even if the sums of the tables are equal, which a forger can arrange.
func changedRowKeys(base, state *View, table Table) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var scratch bytes.Buffer
		for rowKey, stored := range state.tables.scanFrom(table, byPrimaryKey, fromFirstRow) {
			own, exists := base.tables.find(table, byPrimaryKey, string(rowKey))
			isEqual := exists && bytes.Equal(own.packed, stored.packed)
			if isEqual && stored.packed == nil { // both rows are stored decoded
				isEqual = own.hash(table, &scratch) == stored.hash(table, &scratch)
			}
			if !isEqual && !yield(rowKey) {
				return
			}
		}
	}
}

// changedKeys returns the keys of state whose own row, versions or counts differ from those in base, sorted by name.
func changedKeys(base, state *View) ([]*Key, *Error) {
	byName := map[string]*Key{}
	for name := range changedRowKeys(base, state, TableKeys) {
		key, _ := state.Key(string(name))
		byName[key.Name] = key
	}
	for _, table := range []Table{TableVersions, TableEncryptions} {
		for rowKey := range changedRowKeys(base, state, table) {
			key, ok := state.KeyByID(KeyID(rowKey))
			if !ok {
				return nil, refuse(BadRequest, "cannot merge a state whose %s refer to the missing key %v",
					table, KeyID(rowKey))
			}
			byName[key.Name] = key
		}
	}
	keys := make([]*Key, 0, len(byName))
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		keys = append(keys, byName[name])
	}
	return keys, nil
}

// counterpartOf returns the key of the result that is the same as key in state, or nil if there is none. A name is
// not enough, because two histories can each create a key with it. An ID is not required, because a key that was lost
// and imported again has a new one.
func (m *merger) counterpartOf(key *Key, state *View) *Key {
	own, ok := m.Key(key.Name)
	if !ok || own.Type != key.Type {
		return nil
	}
	if own.ID == key.ID {
		return own
	}
	for version := range state.Versions(key.ID) {
		if existing, ok := m.Version(own.ID, version.N); ok && existing.hasSameMaterial(version) {
			return own
		}
	}
	return nil
}

// addKeyMaterial adds the versions of key that the result does not have, and the key itself if necessary.
func (m *merger) addKeyMaterial(key *Key, state *View) {
	if m.excluded[key.Name] {
		return
	}
	own := m.counterpartOf(key, state)
	isNew := own == nil
	if isNew {
		_, nameTaken := m.Key(key.Name)
		_, idTaken := m.KeyByID(key.ID)
		if nameTaken || idTaken || m.CheckSpelling(key.Name) != nil {
			return
		}
		own = new(*key)
		own.Newest = 0
	}

	newest := own.Newest
	for version := range state.Versions(key.ID) {
		if existing, ok := m.Version(own.ID, version.N); ok {
			m.supplyBlob(own, existing, version, state)
			continue
		}
		added := m.addVersion(own, version, state)
		if added {
			newest = max(newest, version.N)
		}
	}
	if newest == own.Newest {
		return
	}
	updated := *own
	updated.Newest = newest
	m.putRow(&updated)
	m.restartSchedule(own.ID)
	if schedule, ok := state.Schedule(key.ID); ok && isNew && m.canHaveSchedule(&updated) {
		m.putRow(schedule)
	}
}

// addVersion adds a version of state to key, which has none with that number. It reports whether that was possible.
func (m *merger) addVersion(key *Key, version *Version, state *View) bool {
	if _, taken := m.VersionByRequest(version.Request); taken || m.findDuplicate(version, state) != nil {
		return false
	}
	if !version.State.Live() {
		return m.recordDestruction(key, version, state)
	}
	added := m.withUsableBlob(version, state)
	if added == nil {
		return false
	}
	effect := MergeEffect{Kind: MergeVersionAdded, Name: key.Name, Version: version.N}
	mustDisable := version.State != Enabled
	effect.Detail = valueIf(mustDisable, "it is "+version.State.String()+" in another state, and returns disabled")
	m.report(effect, state)

	if !mustDisable && m.options.DisableNewVersions {
		effect.Kind, effect.Detail = MergeVersionDisabled, "it is newer than the base"
		mustDisable = m.reportRestriction(effect, state)
	}
	if mustDisable {
		added.disable() // also a pending version, since one member's word must not destroy a key
	}
	m.storeCopiedVersion(key, added, state)
	return true
}

// recordDestruction adds a destroyed version of state to key, so that its number is not reused and its material is not
// imported again. It reports whether that was possible.
//
// Devices erase an object whose tag is the request ID of a destroyed version. The row therefore gets another ID, and an
// object that a device still has stays in quarantine.
func (m *merger) recordDestruction(key *Key, version *Version, state *View) bool {
	record := *version
	record.Key = key.ID
	hash := sha256.Sum256(append([]byte("keycustodian v1 merged destruction\x00"), version.Request[:]...))
	record.Request = RequestID(hash[:])
	if _, taken := m.VersionByRequest(record.Request); taken {
		return false
	}
	if record.State == Destroying {
		record.State = DestroyedExcept // nobody will confirm the erasure
	}
	m.putRow(&record)
	m.putRow(&Tombstone{Key: key.ID, N: record.N, Index: m.logIndex, Time: m.now})
	m.indexMaterial(&record)
	m.report(MergeEffect{Kind: MergeVersionDestroyed, Name: key.Name, Version: version.N}, state)
	return true
}

// supplyBlob gives existing, a version of key, the blob that version has in state, if existing is destroyed or has no
// usable blob. The two must have the same material.
func (m *merger) supplyBlob(key *Key, existing, version *Version, state *View) {
	isUsable := existing.State.Live() && m.withUsableBlob(existing, &m.View) != nil
	if isUsable || !version.State.Live() || !existing.hasSameMaterial(version) {
		return
	}
	supplied := m.withUsableBlob(version, state)
	if supplied == nil {
		return
	}
	if existing.State.Live() {
		updated := *existing
		updated.Material.Blob, updated.Material.KCV = supplied.Material.Blob, supplied.Material.KCV
		updated.Former, updated.Born = supplied.Former, supplied.Born
		if len(existing.WrappedHash()) > 0 {
			updated.Imported = new(*existing.Imported)
			updated.Imported.Wrapped = supplied.WrappedHash()
		}
		m.putRow(&updated)
		return
	}
	if other, taken := m.VersionByRequest(version.Request); taken && other.Ref() != existing.Ref() {
		return
	}
	supplied.disable()
	supplied.Weak = cmp.Or(existing.Weak, supplied.Weak)
	m.removeRow(&Tombstone{Key: key.ID, N: existing.N})
	m.storeCopiedVersion(key, supplied, state)
	m.report(MergeEffect{Kind: MergeVersionRevived, Name: key.Name, Version: version.N}, state)
}

// storeCopiedVersion stores version, a copy of a live row of state, as a version of key. It copies the certificate and
// the attestations, but not the coverage, which the nodes report again.
func (m *merger) storeCopiedVersion(key *Key, version *Version, state *View) {
	origin := version.Ref()
	version.Key = key.ID
	m.putRow(version)
	m.indexMaterial(version)
	if aborted, ok := m.Aborted(version.Request); ok {
		m.removeRow(aborted) // it would make a node erase the version from its device
	}
	if m.IsFormer(version.Material.KCV) && !m.RewrapDue() {
		m.updateCluster(func(c *Cluster) { c.RewrapDue = true })
	}

	if certificate, ok := state.Certificate(origin.Key, origin.N); ok {
		copied := *certificate
		copied.Key = key.ID
		copied.Issuers = m.retainIssuerChain(state.Chain(origin.Key, origin.N)[1:])
		m.putRow(&copied)
	}
	for _, attestation := range state.attestationRows(origin) {
		if chain, ok := getRow[*IssuerChain](state, TableIssuers, string(attestation.Issuers)); ok {
			copied := *attestation
			copied.Key = key.ID
			copied.Issuers = m.retainIssuerChain(chain.Certificates)
			m.putRow(&copied)
		}
	}
}

// disable makes v disabled, and cancels its deletion.
func (v *Version) disable() {
	v.State = Disabled
	v.Before, v.DeleteAfter, v.DeleteWait, v.Deleted = 0, 0, 0, nil
}

// materialIdentifiers returns the hashes of the values by which the material of v can be recognised. The hash of a
// blob is the [Imported.Source] of a version that was imported from that blob.
func (v *Version) materialIdentifiers() (hashes []dkek.Hash) {
	values := [][]byte{v.Material.Public}
	if len(v.Material.Public) == 0 {
		values = append(values, v.Material.Check, v.Material.Blob)
		if v.Former != nil {
			values = append(values, v.Former.Blob)
		}
		if v.Imported != nil {
			values = append(values, v.Imported.Mark)
			hashes = append(hashes, v.Imported.Source)
		}
	}
	for _, value := range values {
		if len(value) > 0 {
			hashes = append(hashes, sha256.Sum256(value))
		}
	}
	return hashes
}

// hasSameMaterial reports whether v and other are recognisably the same key. A generated symmetric key that was
// imported again is recognised only by its blob.
func (v *Version) hasSameMaterial(other *Version) bool {
	if len(v.Material.Public) > 0 {
		return bytes.Equal(v.Material.Public, other.Material.Public)
	}
	identifiers := other.materialIdentifiers()
	isShared := func(identifier dkek.Hash) bool { return slices.Contains(identifiers, identifier) }
	return slices.ContainsFunc(v.materialIdentifiers(), isShared)
}

// findDuplicate returns a version of the result that has the material of version under a name or number at which state
// does not have it, or nil. Only an import can cause that.
func (m *merger) findDuplicate(version *Version, state *View) *Version {
	if m.materials == nil {
		m.materials = map[dkek.Hash]VersionRef{}
		for existing := range m.AllVersions(VersionRef{}) {
			m.indexMaterial(existing)
		}
	}
	for _, identifier := range version.materialIdentifiers() {
		ref, ok := m.materials[identifier]
		if !ok {
			continue
		}
		existing, ok := m.Version(ref.Key, ref.N)
		if !ok || (existing.Imported == nil && version.Imported == nil) {
			continue
		}
		if twin, ok := state.Version(ref.Key, ref.N); !ok || !twin.hasSameMaterial(existing) {
			return existing
		}
	}
	return nil
}

func (m *merger) indexMaterial(version *Version) {
	if m.materials != nil {
		for _, identifier := range version.materialIdentifiers() {
			m.materials[identifier] = version.Ref()
		}
	}
}

// mergeCAs adds the revocations, the certificates and the later CRLs of state. No option prevents that: a revocation
// that someone may have relied on is never taken back.
func (m *merger) mergeCAs(state *View) {
	for other := range scanRows[*CA](state, TableCAs, byPrimaryKey, fromFirstRow) {
		key, ok := state.KeyByID(other.Key)
		if !ok {
			continue
		}
		if own := m.counterpartOf(key, state); own != nil { // otherwise the key's loss has been reported
			m.mergeCA(own, other, state)
		}
	}
}

// mergeCA merges the records that other summarises in state into those of key.
func (m *merger) mergeCA(key *Key, other *CA, state *View) {
	ca, changesBefore := m.CA(key.ID), len(m.changes)
	for r := range state.Revocations(other.Key, fromFirstRow) {
		existing, ok := m.Revocation(key.ID, r.Entry.Serial)
		if ok && (!existing.Entry.Hold || r.Entry.Hold) {
			continue
		}
		if err := m.addRevocation(&ca, r.N, r.Entry); err == nil { // an invalid entry can only be forged
			m.report(MergeEffect{Kind: MergeCertificateRevoked, Name: key.Name + " 0x" + r.Entry.Serial}, state)
		}
	}
	for c := range state.LastCRLs(other.Key) {
		existing, ok := m.LastCRL(key.ID, c.N)
		if !ok || c.Header.number().Cmp(existing.Header.number()) > 0 {
			m.putRow(&LastCRL{Key: key.ID, N: c.N, Header: c.Header})
		}
	}
	if len(m.changes) > changesBefore {
		ca.Revision = max(ca.Revision, other.Revision) + 1
	}

	for c := range state.IssuedCertificates(other.Key, fromFirstRow) {
		dropAge := ca.Age + max(0, c.DropAge-other.Age)
		m.addIssuedCertificate(&ca, &IssuedCertificate{Key: key.ID, N: c.N, Facts: c.Facts, DropAge: dropAge})
	}
	if len(m.changes) > changesBefore {
		m.putRow(&ca)
	}
}

// removeCA removes the records of a key that the result does not have.
func (m *merger) removeCA(id KeyID) {
	removeRows(m.txn, m.IssuedCertificates(id, fromFirstRow))
	removeRows(m.txn, m.Revocations(id, fromFirstRow))
	removeRows(m.txn, m.LastCRLs(id))
	m.removeRow(&CA{Key: id})
}

func removeRows[T row](t *txn, rows iter.Seq[T]) {
	for _, r := range slices.Collect(rows) {
		t.removeRow(r)
	}
}
