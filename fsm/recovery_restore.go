package fsm

import (
	"cmp"
	"errors"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
)

// RestoreTerms are what operators sign in addition, in a [RecoverStatement], where a backup
// becomes the cluster's state. Every member that goes on carries out the same statement.
type RestoreTerms struct {
	Backup dkek.Hash `cbor:"1,keyasint"` // [BackupStatement.Hash]; zero: a host was restored, and its log goes on
	// Loses is how many entries of the log are given up: those after the backup's index, as
	// far as a member knows of them. A member that knows of more entries does not go on.
	Loses uint64 `cbor:"2,keyasint"`
	// Epoch is the highest epoch of which a member has a share or a proof. It is not
	// used again.
	Epoch uint64 `cbor:"3,keyasint"`
	// Sharing is the hash of a sharing that came into force after the backup was made.
	// The restore puts it in force again, and the shares of the one before it are erased.
	Sharing *dkek.Hash `cbor:"4,keyasint,omitempty"`
	// Back are the members that were removed after the backup was made. They are members again.
	Back []dkek.NodeID `cbor:"5,keyasint,omitempty"`
	// KCV is the check value of Sharing if that dealt a new DKEK: its plan has none.
	KCV dkek.KCV `cbor:"6,keyasint,omitzero"`
}

// EncodeSharings returns [Recover.Sharing]: the sharing that goes on, followed by that of its former DKEK. The second is
// nil unless it is later than the backup's.
func EncodeSharings(inForce, former *dkek.Sharing) ([]byte, error) {
	encoded, err := inForce.Encode()
	if err != nil || former == nil {
		return encoded, err
	}
	second, err := former.Encode()
	return append(encoded, second...), err
}

// ParseSharings reverses [EncodeSharings]. It checks that the first sharing names the second.
func ParseSharings(encoded []byte) (inForce, former *dkek.Sharing, err error) {
	var first cbor.RawMessage
	rest, err := cbor.UnmarshalFirst(encoded, &first)
	if err != nil {
		return nil, nil, err
	}
	if inForce, err = dkek.ParseSharing(first); err != nil || len(rest) == 0 {
		return inForce, nil, err
	}
	if former, err = dkek.ParseSharing(rest); err != nil {
		return nil, nil, err
	}
	if inForce.Plan.Former == nil || !inForce.Plan.Former.Equal(former.AsFormer(former.Plan.KCV)) {
		return nil, nil, errors.New("the second sharing is not the former one of the first")
	}
	return inForce, former, nil
}

// GoesOnWith returns an error if the keys of a backup's state could not be had with a later sharing, whose check value is kcv.
func (v *View) GoesOnWith(later *dkek.Plan, kcv dkek.KCV) error {
	if err := v.checkSharingCoversKeys(later, kcv); err != nil {
		return err
	}
	return nil
}

func (v *View) checkSharingCoversKeys(later *dkek.Plan, kcv dkek.KCV) *Error {
	before, ok := v.ProvenSharing()
	if !ok || later.Cluster != before.Plan.Cluster {
		return refuse(Conflict, "the sharing is not of the DKEK in force")
	}
	needed := before.KCV
	if former, ok := v.FormerSharing(); ok && v.RewrapDue() {
		needed = former.KCV
	}
	sameFormer := later.Former.Equal(before.Plan.Former) || later.Former.Equal(before.Plan.Former.AsRetired())
	switch {
	case kcv == needed && sameFormer, later.Former.RetainsShares() && later.Former.KCV == needed && (kcv != before.KCV || sameFormer):
		return nil
	case later.Former == nil || kcv == needed:
		return refuse(Conflict, "the sharing is not of the DKEK in force")
	}
	return refuse(Conflict, "the keys of the backup need the DKEK %v, which was replaced and retired: take a backup from after the rewrap; "+
		"or with share files of that DKEK, import this one into a new cluster (nodectl key import-backup)", needed)
}

// sharingsToRestore returns the sharings that a restore puts in force, one after the other. The operators who signed the hash
// of the last one vouch that it was proven. The state checks that it is a later one, with which the keys can be had.
func (b *Recover) sharingsToRestore(t *txn, s *RecoverStatement) ([]*SharingRow, *Error) {
	if s.Restore != nil && s.Restore.Epoch > MaxIncarnation {
		return nil, refuse(BadRequest, "epoch %d is too high: there must always be a next one", s.Restore.Epoch)
	}
	if s.Restore == nil || s.Restore.Sharing == nil {
		if len(b.Sharing) > 0 {
			return nil, refuse(BadRequest, "a sharing that operators have not approved")
		}
		return nil, nil
	}
	sharing, former, err := ParseSharings(b.Sharing)
	if err != nil {
		return nil, refuse(BadRequest, "the sharing is malformed")
	}
	if sharing.Hash() != *s.Restore.Sharing || sharing.Plan.IsRekey() != (s.Restore.KCV != dkek.KCV{}) {
		return nil, refuse(Conflict, "operators approved another sharing")
	}
	next := t.sharingRowFor(sharing, cmp.Or(sharing.Plan.KCV, s.Restore.KCV))
	if err := t.checkSharingCoversKeys(&next.Plan, next.KCV); err != nil {
		return nil, err
	}
	before, _ := t.ProvenSharing()
	if sharing.Plan.Epoch <= before.Plan.Epoch || sharing.Plan.Epoch > s.Restore.Epoch {
		return nil, refuse(Conflict, "sharing %d.%d does not follow %d.%d", sharing.Plan.Epoch, sharing.Plan.Attempt, before.Plan.Epoch, before.Plan.Attempt)
	}
	switch {
	case next.KCV == before.KCV || formerSharingRef(next.Plan.Former) == before.Ref():
		return []*SharingRow{next}, nil
	case former == nil || former.Plan.Epoch <= before.Plan.Epoch || former.Plan.KCV != before.KCV:
		return nil, refuse(Conflict, "the last sharing of the backup's DKEK is missing")
	}
	return []*SharingRow{t.sharingRowFor(former, before.KCV), next}, nil
}

// sharingRowFor returns the row of a sharing that the state may not know, or know only from before its proof.
func (v *View) sharingRowFor(sharing *dkek.Sharing, kcv dkek.KCV) *SharingRow {
	row := SharingRow{Plan: sharing.Plan, Dealings: sharing.Dealings, Hash: sharing.Hash()}
	if known, ok := v.Sharing(row.Plan.Epoch, row.Plan.Attempt); ok && known.Hash == row.Hash {
		row = *known
	}
	row.KCV = kcv
	return &row
}

// applyRestoreTerms makes a restored state safe to go on from: what counted once must not count again.
func (t *txn) applyRestoreTerms(r *RestoreTerms, sharings []*SharingRow) {
	for _, token := range slices.Collect(t.Tokens()) { // it may have been used since
		t.removeRow(token)
	}
	for _, s := range sharings {
		if s.Plan.Former != nil { // every member has read that version since the backup
			t.updateCluster(func(c *Cluster) { c.Version = max(c.Version, RekeySince) })
		}
		t.activateSharing(s)
	}
	t.updateCluster(func(c *Cluster) {
		c.Epoch, c.Attempt = max(c.Epoch, r.Epoch)+1, 0
	})
}

// deferErasures keeps a state from erasing what the entries that are given up may have saved. A deletion
// may have been taken back, so it waits again: for wait, or for what was left of its own wait if that
// is longer. An aborted request may have made a key later, so its object is quarantined.
func (t *txn) deferErasures(wait int64) {
	var pending []Version
	for v := range t.PendingVersions() {
		pending = append(pending, *v)
	}
	for _, v := range pending {
		v.DeleteAfter = t.now + max(wait, v.DeleteAfter-t.nextMeta.Time)
		t.putRow(&v)
	}
	for _, aborted := range slices.Collect(t.Aborts()) {
		t.removeRow(aborted)
	}
}
