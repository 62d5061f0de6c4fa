package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file assesses the damage if a device that has left the cluster (a [FormerDevice]) falls into
// the wrong hands. Such a device can unwrap every key that was ever wrapped under its DKEK, for
// example from an old backup. The questions are therefore which DKEK the device has, and which keys
// that DKEK has wrapped.
//
// A DKEK is identified by its check value (KCV). From newest to oldest, it can be:
//
//   - staged: dealt by a rekey that has not taken effect yet;
//   - current: that of [View.ProvenSharing], under which new keys are wrapped;
//   - former: the one that the current DKEK replaced;
//   - older than the former one.
//
// A member's last report about its device can be out of date, since the device may have been
// provisioned with a newer DKEK afterwards. In case of doubt, the assessment assumes the worse case.

// ExposureSince is the first command version in which a cluster can record exposure that it has not
// observed itself, with [DeviceLost] and with the fields Older and Weak of [KeyImport]. Older means
// that an earlier DKEK has wrapped the imported key, and Weak that the key has a known weakness.
const ExposureSince = 11

// unknownOlderKCV stands for an unknown DKEK that precedes the current one. It is recorded as the
// first DKEK ([Version.Born]) of a key version that was imported with [KeyImport.Older].
var unknownOlderKCV = dkek.KCV{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

// Exposure describes what a former device makes accessible to whoever possesses it.
type Exposure struct {
	// KCV is the check value of the DKEK that the device is assumed to have. This is the recorded one,
	// unless the device may have received a newer DKEK.
	KCV dkek.KCV

	// Replaced reports that this DKEK has been replaced, so that no new keys are wrapped under it.
	Replaced bool

	// OpensKeys reports that the device may be able to unwrap keys of the cluster: either its DKEK has
	// not been replaced, or it may have wrapped a key version that has not been destroyed.
	OpensKeys bool
}

// Exposure assesses d, which must be one of the former devices in v.
func (d *FormerDevice) Exposure(v *View) Exposure {
	d = v.withNewestKCV(d)
	current, ok := v.ProvenSharing()
	if !ok || d.KCV == current.KCV || v.isStagedDKEK(d.KCV) {
		return Exposure{KCV: d.KCV, OpensKeys: true}
	}

	// The recorded DKEK has been replaced. If the record is uncertain, assume that the device has the
	// newest DKEK that may have been current when it left.
	uncertain := v.mayHaveNewerDKEK(d)
	if uncertain && !v.leftBeforeLastRekey(d) {
		return Exposure{KCV: current.KCV, OpensKeys: true}
	}
	exposure := Exposure{KCV: d.KCV, Replaced: true}
	former := current.Plan.Former // describes the former DKEK; nil if the dealing plan names none
	if uncertain && former != nil && !v.leftBeforeRekeyTo(d, former.KCV) {
		exposure.KCV = former.KCV
	}

	// A key version does not count if it has been destroyed, or if the first DKEK that wrapped it is
	// newer than the device's. Census yields one class for each group of versions with equal
	// properties. predatesFormer means that the device's DKEK is older than the former one.
	predatesFormer := former != nil && d.KCV != former.KCV && !uncertain
	for class := range v.Census() {
		firstKCV := cmp.Or(class.Born, class.KCV) // Born is zero if the first DKEK is that of class.KCV
		if !class.State.Live() || firstKCV == current.KCV {
			continue
		}
		// An adopted version was imported from a device that had retained it from an earlier
		// incarnation, so a DKEK older than firstKCV may have wrapped it.
		if predatesFormer && firstKCV == former.KCV && !class.Adopted {
			continue
		}
		exposure.OpensKeys = true
	}
	return exposure
}

// mayHaveNewerDKEK reports whether the former device d may have a newer DKEK than d.KCV.
func (v *View) mayHaveNewerDKEK(d *FormerDevice) bool {
	// The row without a serial number counts the devices that are not listed individually. It can
	// stand for several devices, but has only one check value.
	if d.Serial == "" {
		return true
	}
	// A recovery or a restore may have discarded log entries in which a member's device was provisioned.
	if v.Incarnation() > 1 && !isZeroNodeID(d.Node) {
		return true
	}
	return v.newestPossibleKCV(d.Node, d.Serial, d.KCV, 0 /* sinceIndex */) != d.KCV
}

// withNewestKCV returns a copy of d. If d was recorded as lost but is in use by a member again, the
// copy has the check value of the newest DKEK that the device may have by now. A rekey provisions
// such a device like any other, but does not update the KCV in its row.
func (v *View) withNewestKCV(d *FormerDevice) *FormerDevice {
	updated := *d
	if d.Lost == "" || d.Serial == "" { // not recorded as lost, or not a single device
		return &updated
	}
	for m := range v.Members() {
		if m.Device == nil || m.Device.Serial != d.Serial {
			continue
		}
		if kcv := v.newestPossibleKCV(m.ID, d.Serial, m.Device.KCV, 0); v.dkekRank(kcv) > v.dkekRank(updated.KCV) {
			updated.KCV = kcv
		}
	}
	return &updated
}

// newestPossibleKCV returns the check value of the newest DKEK that a node's device may have. This is
// kcv, the value that the node reported, unless a provision ceremony in the state has released shares
// of a newer DKEK for that device. The node may have loaded those shares without reporting it.
//
// Ceremonies that were closed before the log index sinceIndex are ignored; 0 includes all of them.
func (v *View) newestPossibleKCV(node dkek.NodeID, serial string, kcv dkek.KCV, sinceIndex uint64) dkek.KCV {
	for c := range v.CeremoniesExceptKeyUses() {
		releasedToNode := c.Kind == CeremonyProvision && len(c.Releases) > 0 && slices.Contains(c.Recipients, node)
		closedTooEarly := c.Closed != 0 && c.Closed < sinceIndex
		if !releasedToNode || closedTooEarly {
			continue
		}
		req, err := parseCeremonyRequest(c.Open)
		if err != nil || v.dkekRank(req.Source.KCV) <= v.dkekRank(kcv) {
			continue
		}
		if recipient, err := req.Recipient(node); err == nil && recipient.DeviceSerial == serial {
			kcv = req.Source.KCV
		}
	}
	return kcv
}

// These are the results of [View.dkekRank], from the oldest DKEK to the newest.
const (
	dkekRankOther = iota // older than the former DKEK, or unknown
	dkekRankFormer
	dkekRankCurrent
	dkekRankStaged
)

// dkekRank returns a number by which DKEKs can be compared. A newer DKEK has a higher rank, except
// that all DKEKs older than the former one have the same rank.
func (v *View) dkekRank(kcv dkek.KCV) int {
	// The current DKEK is tested first, because an ordinary reshare stages a sharing of it too.
	current, ok := v.ProvenSharing()
	switch {
	case ok && kcv == current.KCV:
		return dkekRankCurrent
	case v.isStagedDKEK(kcv):
		return dkekRankStaged
	case ok && current.Plan.Former != nil && kcv == current.Plan.Former.KCV:
		return dkekRankFormer
	}
	return dkekRankOther
}

// isStagedDKEK reports whether kcv is the check value of a staged sharing, which may yet become
// current.
func (v *View) isStagedDKEK(kcv dkek.KCV) bool {
	for sharing := range v.Sharings() {
		if sharing.KCV == kcv && sharing.Status == SharingStaged {
			return true
		}
	}
	return false
}

// leftBeforeRekeyTo reports whether d is known to have left the cluster before a rekey made the DKEK
// with the given check value current.
func (v *View) leftBeforeRekeyTo(d *FormerDevice, kcv dkek.KCV) bool {
	for sharing := range v.Sharings() {
		if sharing.KCV == kcv && sharing.Plan.IsRekey() {
			return d.Index < sharing.Proven // the log indexes at which d left and the sharing became current
		}
	}
	return false
}

// leftBeforeLastRekey reports whether d is known to have left the cluster before the current DKEK
// replaced its predecessor. It returns false if there has been no rekey.
func (v *View) leftBeforeLastRekey(d *FormerDevice) bool {
	// Find the oldest sharing of the current DKEK that took effect and is still in the state.
	for sharing := range v.Sharings() {
		if sharing.KCV != v.clusterRow.Proven.KCV || sharing.Proven == 0 {
			continue
		}
		if d.Index >= sharing.Proven {
			return false
		}
		if sharing.Plan.IsRekey() {
			return true
		}
		// If there was a rekey, its own sharing is not in the state, and d may have left between the
		// rekey and this later sharing. Compare the times instead, unless a recovery has set the log
		// time back to before the rekey.
		rekeyTime := v.clusterRow.Replaced // 0 if there has been no rekey
		return d.Time < rekeyTime && rekeyTime <= v.Time()
	}
	return false
}
