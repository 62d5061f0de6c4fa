package fsm

import (
	"cmp"
	"errors"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// This file contains the parts of [Recover] that deal with discarded log entries, mainly for a restore
// from a backup.
//
// A restore takes the replicated state back in time, but not the shares on the nodes' disks. If there
// was a reshare or a rekey after the backup, the holders may have erased the shares that the backup
// refers to. The restore must then reinstate the later sharing, which is possible only if that
// sharing still gives access to the DKEK under which the backup's keys are wrapped.
//
// A rekey does not remove that access at once. The DKEK that it replaces becomes the former DKEK, whose
// shares the holders retain until the keys are rewrapped under the new DKEK and the operators retire
// the former one. A dealing plan's Former field identifies the former DKEK and its last sharing, and is
// nil before the first rekey. A reshare copies the field, or marks it as retired.

// RestoreTerms is the part of a [RecoverStatement] that is specific to a restore. Every member that
// continues in the restored cluster applies the same statement.
type RestoreTerms struct {
	// Backup is the [BackupStatement.Hash] of the backup file. It is zero if there is no such file:
	// the cluster's commands travel in the log of a host program ([Cluster.Hosted]), and that program
	// was restored from a backup of its own.
	Backup dkek.Hash `cbor:"1,keyasint"`

	// Loses is the number of log entries that the restore discards: those after the backup's index,
	// as far as they are known. A member refuses to restore a backup file if it knows of more entries.
	Loses uint64 `cbor:"2,keyasint"`

	// Epoch is the highest epoch for which the node that planned the restore has a share, or signed
	// evidence that a sharing works. Future sharings get higher epochs, so that no number identifies
	// two sharings.
	Epoch uint64 `cbor:"3,keyasint"`

	// Sharing, if not nil, is the hash of a sharing that became current after the backup was made.
	// The restore makes it current again, since the shares of its predecessors may have been erased.
	Sharing *dkek.Hash `cbor:"4,keyasint,omitempty"`

	// Back lists the members that were removed after the backup, and that the restore reinstates.
	Back []dkek.NodeID `cbor:"5,keyasint,omitempty"`

	// KCV is the check value of the new DKEK if a rekey dealt Sharing, and zero otherwise. Other
	// sharings have the check value in their dealing plan. That of a rekey has none, because the new
	// DKEK does not exist yet when the plan is made.
	KCV dkek.KCV `cbor:"6,keyasint,omitzero"`
}

// EncodeSharings returns the value for [Recover.Sharing], which is the concatenation of the encoded
// sharings. current is the sharing that the restore makes current.
//
// former is normally nil. It is needed if, after the backup, there was first a reshare and then a rekey.
// The backup's keys then depend on the sharing from that reshare, which the backup does not contain.
// former is that sharing, the last one of the backup's DKEK.
func EncodeSharings(current, former *dkek.Sharing) ([]byte, error) {
	encoded, err := current.Encode()
	if err != nil || former == nil {
		return encoded, err
	}
	encodedFormer, err := former.Encode()
	return append(encoded, encodedFormer...), err
}

// ParseSharings decodes the output of [EncodeSharings]. former is nil if there is only one sharing.
// Otherwise current must name former as the last sharing of the DKEK that a rekey replaced.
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
		return nil, nil, errors.New(
			"corrupt description of DKEK shares: the second set of shares does not match the first set's former DKEK")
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
	atBackup, ok := v.ProvenSharing() // the sharing that was current when the backup was made
	if !ok || later.Cluster != atBackup.Plan.Cluster {
		return refuse(Conflict,
			"the shares do not belong to the DKEK that the backup uses: check that the backup is from this cluster")
	}

	// The keys normally need the DKEK of that sharing. But the backup may have been made in the middle
	// of a rekey, before the keys were rewrapped under the new DKEK. They then need the former DKEK.
	neededKCV := atBackup.KCV
	if former, ok := v.FormerSharing(); ok && v.RewrapDue() {
		neededKCV = former.KCV
	}

	// Only a rekey makes Former name a different DKEK. The methods of Former accept a nil receiver.
	formerAtBackup := atBackup.Plan.Former
	noRekeySinceBackup := later.Former.Equal(formerAtBackup) || later.Former.Equal(formerAtBackup.AsRetired())
	if laterKCV == neededKCV && noRekeySinceBackup {
		return nil // the later sharing is of the needed DKEK itself
	}

	// The needed DKEK is also available if it is now the former DKEK, and is not retired yet.
	if later.Former.RetainsShares() && later.Former.KCV == neededKCV {
		if laterKCV != atBackup.KCV {
			return nil // a rekey replaced the needed DKEK after the backup
		}
		if noRekeySinceBackup {
			return nil // the backup was made during the rekey that replaced the needed DKEK
		}
	}

	// The sharing is refused. If a rekey explains why, the message describes the alternatives.
	if later.Former == nil || laterKCV == neededKCV {
		return refuse(Conflict,
			"the shares do not belong to the DKEK that the backup uses: check that the backup is from this cluster")
	}
	return refuse(Conflict, "the backup's keys need the DKEK %v, which was replaced and retired", neededKCV).
		WithCause(cause.BackupPredatesRekey)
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
		return nil, refuse(BadRequest,
			"invalid restore plan: the share epoch %d is too high; create a new plan", s.Restore.Epoch)
	}
	if s.Restore == nil || s.Restore.Sharing == nil {
		if len(b.Sharing) > 0 {
			return nil, refuse(BadRequest,
				"the restore specifies a set of DKEK shares that the operators have not approved: create a new plan")
		}
		return nil, nil
	}

	later, former, err := ParseSharings(b.Sharing)
	if err != nil {
		return nil, refuse(BadRequest,
			"invalid restore plan: the description of the DKEK shares is malformed; create a new plan")
	}
	// The check value is in the terms if a rekey dealt the sharing, and otherwise in the dealing plan.
	termsHaveKCV := s.Restore.KCV != dkek.KCV{}
	if later.Hash() != *s.Restore.Sharing || later.Plan.IsRekey() != termsHaveKCV {
		return nil, refuse(Conflict,
			"the operators approved the restore with a different set of DKEK shares: "+
				"create a new plan and have it approved")
	}
	return t.laterSharingRows(later, former, s.Restore)
}

// laterSharingRows checks that the state can continue with the sharings that [ParseSharings] has returned, and returns
// the rows that must become current, in that order. It uses the fields Epoch and KCV of terms.
func (t *txn) laterSharingRows(later, former *dkek.Sharing, terms *RestoreTerms) ([]*SharingRow, *Error) {
	laterRow := t.sharingRowFor(later, cmp.Or(later.Plan.KCV, terms.KCV))
	if err := t.checkSharingCoversKeys(&laterRow.Plan, laterRow.KCV); err != nil {
		return nil, err
	}
	atBackup, _ := t.ProvenSharing() // it exists, or checkSharingCoversKeys would have failed
	if later.Plan.Epoch <= atBackup.Plan.Epoch || later.Plan.Epoch > terms.Epoch {
		return nil, refuse(Conflict,
			"DKEK share set %d.%d must be newer than the backup's (%d.%d), and no newer than the restore plan "+
				"allows: create a new plan",
			later.Plan.Epoch, later.Plan.Attempt, atBackup.Plan.Epoch, atBackup.Plan.Attempt)
	}

	if laterRow.KCV == atBackup.KCV {
		return []*SharingRow{laterRow}, nil // only reshares followed the backup
	}
	if formerSharingRef(laterRow.Plan.Former) == atBackup.Ref() {
		return []*SharingRow{laterRow}, nil // a rekey directly replaced the backup's sharing
	}
	// The backup's DKEK was first reshared and then replaced. Rewrapping the keys needs the last sharing
	// of that DKEK, which is not in the backup, so the command must supply it.
	if former == nil || former.Plan.Epoch <= atBackup.Plan.Epoch || former.Plan.KCV != atBackup.KCV {
		return nil, refuse(Conflict,
			"the restore plan is missing the last set of shares of the backup's DKEK: "+
				"create a new plan, or use a backup from after the rekey")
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

// applyRestoreTerms makes the given sharings current, one after the other. The discarded log entries
// may have used join tokens and epochs. To prevent their reuse, it also removes all join tokens, and
// moves the epoch of the next sharing past terms.Epoch.
func (t *txn) applyRestoreTerms(terms *RestoreTerms, sharings []*SharingRow) {
	for _, token := range slices.Collect(t.Tokens()) {
		t.removeRow(token)
	}
	for _, sharing := range sharings {
		if sharing.Plan.Former != nil {
			// The sharing belongs to or follows a rekey, so the cluster had reached the command version
			// for rekeys, even if the backup is older.
			t.updateCluster(func(c *Cluster) { c.Version = max(c.Version, rekeySince) })
		}
		t.activateSharing(sharing)
	}
	t.updateCluster(func(c *Cluster) {
		c.Epoch = max(c.Epoch, terms.Epoch) + 1
		c.Attempt = 0
	})
}

// deferErasures implements [RecoverStatement.Wait]. It prevents the erasure of keys that, according to
// the discarded log entries, may still be needed.
func (t *txn) deferErasures(waitMillis int64) {
	// A discarded entry may have cancelled a pending deletion. Restart each waiting period, with
	// waitMillis or with the time that was remaining, whichever is longer. t.now is the log time of
	// the new incarnation, while t.nextMeta.Time is still that of the previous one.
	var pending []Version
	for version := range t.PendingVersions() {
		pending = append(pending, *version)
	}
	for _, version := range pending {
		remainingMillis := version.DeleteAfter - t.nextMeta.Time
		version.postpone(t.now+max(waitMillis, remainingMillis), waitMillis)
		t.putRow(&version)
	}

	// An [Aborted] row tells a node to delete the object that its device generated for a request. In a
	// discarded entry, that request may have created a key after all. Without the row, the node
	// quarantines the object instead.
	for _, aborted := range slices.Collect(t.Aborts()) {
		t.removeRow(aborted)
	}
}
