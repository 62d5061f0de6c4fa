package fsm

import (
	"iter"
	"slices"
)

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
