package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// This file determines on which DKEKs the result of a merge depends, and selects the blobs accordingly.

// selectDKEKs sets m.dkeks. If the escrow has the former DKEK, it makes the last sharing of that DKEK current again,
// because a reshare from share files accepts only the current one.
func (m *merger) selectDKEKs() *Error {
	current, escrow := m.cluster().Proven.KCV, m.options.EscrowDKEK
	former, hasFormer := m.FormerSharing()
	switch {
	case escrow == dkek.KCV{} && len(m.options.DKEKs) > 0:
		m.dkeks = m.options.DKEKs
	case escrow == dkek.KCV{} && hasFormer:
		m.dkeks = []dkek.KCV{current, former.KCV}
	case escrow == dkek.KCV{} || escrow == current:
		m.dkeks = []dkek.KCV{current}
	case m.IsFormer(escrow):
		m.dkeks = []dkek.KCV{escrow}
		m.activateSharing(former)
	default:
		return refuse(Conflict, "the escrow has the DKEK %v, but the keys require %v: "+
			"use the escrow of that DKEK, or a backup from the time of this escrow", escrow, current)
	}
	return nil
}

func (m *merger) hasDKEK(kcv dkek.KCV) bool { return slices.Contains(m.dkeks, kcv) }

// withUsableBlob returns a copy of a live version of source whose Material is under an available DKEK, or nil if it has
// no such blob. While a rewrap is due, it prefers the former blob, since nobody may have checked the new one.
func (m *merger) withUsableBlob(version *Version, source *View) *Version {
	usable := *version
	hasFormer := version.Former != nil && m.hasDKEK(version.Former.KCV)
	hasCurrent := m.hasDKEK(version.Material.KCV)
	switch {
	case hasFormer && (!hasCurrent || source.RewrapDue()):
		usable.undoRewrap()
	case !hasCurrent:
		return nil
	case !hasFormer:
		usable.Former = nil
	}
	return &usable
}

// undoRewrap reverses [txn.storeRewrappedBlob]. v must have a former blob.
func (v *Version) undoRewrap() {
	v.Material.Blob, v.Material.KCV = v.Former.Blob, v.Former.KCV
	v.Former = nil
	if v.Born == v.Material.KCV {
		v.Born = dkek.KCV{}
	}
	if len(v.WrappedHash()) > 0 {
		v.Imported = new(*v.Imported)
		v.Imported.Wrapped = keyblob.ShortKeyHash(v.Material.Blob)
	}
}

// dropOtherDKEKs makes the versions independent of every DKEK but the escrow's. It removes those that have no blob
// under it, so that they block neither a rekey nor their own import from a backup. Devices quarantine such versions.
func (m *merger) dropOtherDKEKs() {
	escrow := m.options.EscrowDKEK
	if escrow == (dkek.KCV{}) {
		return
	}
	if _, hasFormer := m.before.FormerSharing(); !hasFormer {
		return // the base has only one DKEK
	}
	for version := range m.AllVersions(VersionRef{}) {
		switch {
		case !version.State.Live() || version.Material.KCV == escrow:
		case version.BlobUnder(escrow) != nil:
			updated := *version
			updated.undoRewrap()
			m.putRow(&updated)
		default:
			m.removeUnreadableVersion(version)
		}
	}
	if m.RewrapDue() {
		m.updateCluster(func(c *Cluster) { c.RewrapDue = false })
	}
}

// removeUnreadableVersion removes a version of the base with the rows that depend on it, and reports the loss. The
// number stays reserved, unless the key has no other version and is removed too.
func (m *merger) removeUnreadableVersion(version *Version) {
	key, ok := m.KeyByID(version.Key)
	if !ok {
		return
	}
	m.report(MergeEffect{Kind: MergeVersionUnreadable, Name: key.Name, Version: version.N}, m.before)
	m.removeRow(version)
	m.removeRow(&Coverage{Key: key.ID, N: version.N})
	m.removeRow(&EncryptionCount{Key: key.ID, N: version.N})
	m.removeCertificate(version.Ref())
	m.removeAttestations(version.Ref())

	updated := *key
	if version.N == key.Newest {
		updated.Newest, updated.Reserved = 0, max(key.Reserved, key.Newest)
		for remaining := range m.Versions(key.ID) {
			updated.Newest = remaining.N
		}
		m.putRow(&updated)
	}
	if !m.canHaveSchedule(&updated) {
		m.removeRow(&Schedule{Key: key.ID})
	}
	if updated.Newest == 0 {
		m.removeRow(&updated)
		m.removeCA(key.ID)
	}
}

// requireRekeyIfReplaced sets [Cluster.RekeyDue] if the restored cluster continues with a DKEK that the evidence shows
// to have been replaced, perhaps because it was stolen.
func (m *merger) requireRekeyIfReplaced() {
	current := m.cluster().Proven.KCV
	for _, state := range append([]*View{m.before}, m.evidence...) {
		wasReplaced := m.options.EscrowWasReplaced || m.abandonsRekey(state, current)
		if m.cluster().RekeyDue || !wasReplaced {
			continue
		}
		m.updateCluster(func(c *Cluster) { c.RekeyDue = true })
		m.report(MergeEffect{Kind: MergeRekeyDue, Name: current.String()}, state)
	}
}

// abandonsRekey reports whether state has replaced the DKEK kcv by one that the restored cluster will not have, or
// shows that an earlier restore did so.
func (m *merger) abandonsRekey(state *View, kcv dkek.KCV) bool {
	if state.clusterRow.Proven.KCV == kcv {
		return state.clusterRow.RekeyDue
	}
	for sharing := range state.Sharings() {
		replacesIt := sharing.Proven != 0 && sharing.Plan.Former != nil && sharing.Plan.Former.KCV == kcv
		if replacesIt && !m.hasDKEK(sharing.KCV) {
			return true
		}
	}
	return false
}

// checkNoRekeyDue refuses a newly generated version while [Cluster.RekeyDue] is set.
func (v *View) checkNoRekeyDue() *Error {
	if v.clusterRow.RekeyDue {
		return refuse(WrongState, "cannot generate keys: the cluster was restored with a DKEK that had been replaced").
			WithCause(cause.RekeyDue)
	}
	return nil
}
