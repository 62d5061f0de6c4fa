package fsm

import (
	"cmp"
	"errors"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file contains the parts of [Recover] that deal with discarded log entries, mainly for a restore
// from a backup.
//
// A restore takes the replicated state back in time, but not the shares on the nodes' disks. If there
// was a reshare or a rekey after the backup, the holders may have erased the shares that the backup
// refers to. The restore must then reinstate the later sharing, which is possible only if that
// sharing still gives access to the DKEK under which the backup's keys are wrapped.

// RestoreTerms is the part of a [RecoverStatement] that is specific to a restore. Every member that
// continues in the restored cluster applies the same statement.
type RestoreTerms struct {
	// Backup is the [BackupStatement.Hash] of the backup file. It is zero if the host program was
	// restored from a backup of its own, and the cluster continues on the host program's log.
	Backup dkek.Hash `cbor:"1,keyasint"`

	// Loses is the number of log entries that the restore discards: those after the backup's index,
	// as far as they are known. A member refuses to restore a backup file if it knows of more entries.
	Loses uint64 `cbor:"2,keyasint"`

	// Epoch is the highest epoch for which the node that planned the restore has a share, a report or
	// a proof. Future sharings get higher epochs, so that no number identifies two sharings.
	Epoch uint64 `cbor:"3,keyasint"`

	// Sharing, if not nil, is the hash of a sharing that became current after the backup was made.
	// The restore makes it current again, since the shares of its predecessors may have been erased.
	Sharing *dkek.Hash `cbor:"4,keyasint,omitempty"`

	// Back lists the members that were removed after the backup, and that the restore reinstates.
	Back []dkek.NodeID `cbor:"5,keyasint,omitempty"`

	// KCV is the check value of the DKEK if Sharing is a rekey, and zero otherwise. The dealing plan
	// of a rekey has no check value, because the new DKEK does not exist yet when the plan is made.
	KCV dkek.KCV `cbor:"6,keyasint,omitzero"`
}

// EncodeSharings returns the value for [Recover.Sharing], which is the concatenation of the encoded
// sharings. current is the sharing that the restore makes current.
//
// former is needed only if the backup's DKEK was first reshared and then replaced. It is then the
// last sharing of that DKEK, which the backup does not contain. Otherwise it is nil.
func EncodeSharings(current, former *dkek.Sharing) ([]byte, error) {
	encoded, err := current.Encode()
	if err != nil || former == nil {
		return encoded, err
	}
	encodedFormer, err := former.Encode()
	return append(encoded, encodedFormer...), err
}

// ParseSharings decodes the output of [EncodeSharings]. If there is a second sharing, it checks that
// the first one refers to it as the sharing of its former DKEK.
func ParseSharings(encoded []byte) (current, former *dkek.Sharing, err error) {
	var first cbor.RawMessage
	rest, err := cbor.UnmarshalFirst(encoded, &first)
	if err != nil {
		return nil, nil, err
	}
	current, err = dkek.ParseSharing(first)
	if err != nil || len(rest) == 0 {
		return current, nil, err
	}
	former, err = dkek.ParseSharing(rest)
	if err != nil {
		return nil, nil, err
	}
	if current.Plan.Former == nil || !current.Plan.Former.Equal(former.AsFormer(former.Plan.KCV)) {
		return nil, nil, errors.New("the second sharing is not the former one of the first")
	}
	return current, former, nil
}

// GoesOnWith checks that v, the state in a backup, can be restored with a later sharing. It returns
// an error if the backup's keys could not be unwrapped afterwards. later is the dealing plan of that
// sharing, and laterKCV is the check value of its DKEK.
func (v *View) GoesOnWith(later *dkek.Plan, laterKCV dkek.KCV) error {
	if err := v.checkSharingCoversKeys(later, laterKCV); err != nil {
		return err
	}
	return nil
}

// checkSharingCoversKeys is like [View.GoesOnWith], but returns the concrete error type.
func (v *View) checkSharingCoversKeys(later *dkek.Plan, laterKCV dkek.KCV) *Error {
	atBackup, ok := v.ProvenSharing()
	if !ok || later.Cluster != atBackup.Plan.Cluster {
		return refuse(Conflict, "the sharing is not of the DKEK in force")
	}

	// The keys need the DKEK that was current at the time of the backup. If a rewrap was due, some
	// may still need the former DKEK, so the check is made for that DKEK instead.
	neededKCV := atBackup.KCV
	if former, ok := v.FormerSharing(); ok && v.RewrapDue() {
		neededKCV = former.KCV
	}

	// A dealing plan's Former refers to the DKEK that the last rekey replaced, if there was one. Without
	// a further rekey, it stays the same, except that the DKEK may be marked as retired.
	sameFormer := later.Former.Equal(atBackup.Plan.Former) || later.Former.Equal(atBackup.Plan.Former.AsRetired())

	if laterKCV == neededKCV && sameFormer {
		return nil // the later sharing is of the needed DKEK itself
	}
	retainsNeeded := later.Former.RetainsShares() && later.Former.KCV == neededKCV
	rekeyedSinceBackup := laterKCV != atBackup.KCV
	if retainsNeeded && (rekeyedSinceBackup || sameFormer) {
		return nil // the needed DKEK has been replaced, but the holders still have its shares
	}

	if later.Former == nil || laterKCV == neededKCV {
		return refuse(Conflict, "the sharing is not of the DKEK in force")
	}
	return refuse(Conflict,
		"the keys of the backup need the DKEK %v, which was replaced and retired: "+
			"take a backup from after the rewrap; "+
			"or with share files of that DKEK, import this one into a new cluster (nodectl key import-backup)",
		neededKCV)
}

// sharingsToRestore validates b.Sharing against the statement, and returns the sharings that the
// restore must make current, in that order. It returns nil if the statement names no sharing.
//
// The state cannot verify that the named sharing was proven: the operators vouch for that by signing
// its hash. The state does check that the sharing is later than the backup's, and that it gives access
// to the backup's keys.
func (b *Recover) sharingsToRestore(t *txn, s *RecoverStatement) ([]*SharingRow, *Error) {
	// Epochs have the same limit as incarnations, to keep them from overflowing.
	if s.Restore != nil && s.Restore.Epoch > MaxIncarnation {
		return nil, refuse(BadRequest, "epoch %d is too high: there must always be a next one", s.Restore.Epoch)
	}
	if s.Restore == nil || s.Restore.Sharing == nil {
		if len(b.Sharing) > 0 {
			return nil, refuse(BadRequest, "a sharing that operators have not approved")
		}
		return nil, nil
	}

	later, former, err := ParseSharings(b.Sharing)
	if err != nil {
		return nil, refuse(BadRequest, "the sharing is malformed")
	}
	termsHaveKCV := s.Restore.KCV != dkek.KCV{}
	if later.Hash() != *s.Restore.Sharing || later.Plan.IsRekey() != termsHaveKCV {
		return nil, refuse(Conflict, "operators approved another sharing")
	}
	laterRow := t.sharingRowFor(later, cmp.Or(later.Plan.KCV, s.Restore.KCV))
	if err := t.checkSharingCoversKeys(&laterRow.Plan, laterRow.KCV); err != nil {
		return nil, err
	}
	atBackup, _ := t.ProvenSharing() // it exists, or checkSharingCoversKeys would have failed
	if later.Plan.Epoch <= atBackup.Plan.Epoch || later.Plan.Epoch > s.Restore.Epoch {
		return nil, refuse(Conflict, "sharing %d.%d does not follow %d.%d",
			later.Plan.Epoch, later.Plan.Attempt, atBackup.Plan.Epoch, atBackup.Plan.Attempt)
	}

	// If the backup's DKEK has been replaced, the state also needs the last sharing of that DKEK, so
	// that the keys can be rewrapped. Unless that is the backup's own sharing, b must supply it.
	switch {
	case laterRow.KCV == atBackup.KCV || formerSharingRef(laterRow.Plan.Former) == atBackup.Ref():
		return []*SharingRow{laterRow}, nil
	case former == nil || former.Plan.Epoch <= atBackup.Plan.Epoch || former.Plan.KCV != atBackup.KCV:
		return nil, refuse(Conflict, "the last sharing of the backup's DKEK is missing")
	}
	return []*SharingRow{t.sharingRowFor(former, atBackup.KCV), laterRow}, nil
}

// sharingRowFor returns a new row for a sharing whose DKEK has the given check value. If the state
// already has that sharing, because the backup was made before it was proven, the result is based on
// the existing row.
func (v *View) sharingRowFor(sharing *dkek.Sharing, kcv dkek.KCV) *SharingRow {
	row := SharingRow{Plan: sharing.Plan, Dealings: sharing.Dealings, Hash: sharing.Hash()}
	if existing, ok := v.Sharing(row.Plan.Epoch, row.Plan.Attempt); ok && existing.Hash == row.Hash {
		row = *existing
	}
	row.KCV = kcv
	return &row
}

// applyRestoreTerms makes the given sharings current, one after the other. It also prevents the reuse
// of join tokens and epochs that the discarded log entries may have used.
func (t *txn) applyRestoreTerms(terms *RestoreTerms, sharings []*SharingRow) {
	for _, token := range slices.Collect(t.Tokens()) {
		t.removeRow(token)
	}
	for _, sharing := range sharings {
		if sharing.Plan.Former != nil {
			// The sharing belongs to or follows a rekey, so the cluster had reached the command version
			// for rekeys, even if the backup is older.
			t.updateCluster(func(c *Cluster) { c.Version = max(c.Version, RekeySince) })
		}
		t.activateSharing(sharing)
	}
	t.updateCluster(func(c *Cluster) {
		c.Epoch = max(c.Epoch, terms.Epoch) + 1
		c.Attempt = 0
	})
}

// deferErasures prevents the erasure of keys that the discarded log entries may have saved. It
// implements [RecoverStatement.Wait].
func (t *txn) deferErasures(waitMillis int64) {
	// A discarded entry may have cancelled a pending deletion. Restart each waiting period, with
	// waitMillis or with the time that was remaining, whichever is longer. t.now is the log time of
	// the new incarnation, while t.nextMeta.Time is still that of the previous one.
	var pending []Version
	for version := range t.PendingVersions() {
		pending = append(pending, *version)
	}
	for _, version := range pending {
		version.DeleteAfter = t.now + max(waitMillis, version.DeleteAfter-t.nextMeta.Time)
		t.putRow(&version)
	}

	// An [Aborted] row tells a node to delete the object that its device generated for a request. In a
	// discarded entry, that request may have created a key after all. Without the row, the node
	// quarantines the object instead.
	for _, aborted := range slices.Collect(t.Aborts()) {
		t.removeRow(aborted)
	}
}
