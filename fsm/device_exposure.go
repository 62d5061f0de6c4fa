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
//   - current: the one under which new keys are wrapped, whose sharing [View.ProvenSharing] returns;
//   - former: the one that the current DKEK replaced;
//   - older than the former one.
//
// The DKEK that is recorded for a device ([FormerDevice.KCV]) normally comes from its member's last
// report. That report can be out of date, since the device may have been provisioned with a newer DKEK
// afterwards. In case of doubt, the assessment assumes the newer DKEK, which is the worse case.

// exposureSince is the first command version in which a cluster can record risks to its keys that it
// has not observed itself:
//
//   - [DeviceLost] records a device as lost, even one that the state does not list.
//   - [KeyImport.Older] states that an earlier DKEK has wrapped the imported key.
//   - [KeyImport.Weak] states that the imported key has a known weakness.
const exposureSince = 11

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

	// OpensKeys reports that the device may be able to unwrap keys of the cluster. That is always the
	// case if its DKEK has not been replaced. Otherwise it is the case if that DKEK may have wrapped a
	// key version that has not been destroyed since.
	OpensKeys bool
}

// Exposure assesses d, which must be one of the former devices in v.
func (d *FormerDevice) Exposure(v *View) Exposure {
	d = v.withNewestKCV(d) // a lost device may have been found, and have received a newer DKEK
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
	exposure.OpensKeys = v.mayUnwrapLiveVersion(d, current, uncertain)
	return exposure
}

// mayUnwrapLiveVersion reports whether the DKEK of d, which has been replaced, may have wrapped a key version
// that still exists. A version is safe only if the first DKEK that wrapped it is newer than the device's.
// current is the current sharing, and uncertain is the result of [View.mayHaveNewerDKEK] for d.
func (v *View) mayUnwrapLiveVersion(d *FormerDevice, current *SharingRow, uncertain bool) bool {
	former := current.Plan.Former
	// predatesFormer means that the device's DKEK is certainly older than the former one.
	predatesFormer := former != nil && d.KCV != former.KCV && !uncertain
	// Census groups the key versions into classes with equal properties, so each class is checked once.
	for class := range v.Census() {
		// class.KCV identifies the DKEK that wraps the versions now. class.Born identifies their first
		// DKEK, and is zero unless that is known to be a different one.
		firstKCV := cmp.Or(class.Born, class.KCV)
		if !class.State.Live() || firstKCV == current.KCV {
			continue // destroyed, or newer than every replaced DKEK
		}
		// A version that began under the former DKEK is safe from an older one, unless it is adopted. An
		// adopted version was lost in a recovery or a restore, and then imported from a device that still
		// held it. Before that import, a DKEK older than firstKCV may have wrapped it.
		if predatesFormer && firstKCV == former.KCV && !class.Adopted {
			continue
		}
		return true
	}
	return false
}

// mayHaveNewerDKEK reports whether the former device d may have a newer DKEK than d.KCV.
func (v *View) mayHaveNewerDKEK(d *FormerDevice) bool {
	// The state lists only a limited number of former devices. The rest are merely counted in the overflow
	// row, which has a single check value although its devices may differ.
	if d.Serial == overflowSerial {
		return true
	}
	// An incarnation above 1 means that there has been a recovery or a restore. If the device belonged to
	// a member (d.Node), log entries in which it was provisioned may have been discarded then.
	if v.Incarnation() > 1 && !isZeroNodeID(d.Node) {
		return true
	}
	return v.newestPossibleKCV(d.Node, d.Serial, d.KCV, sinceLogStart) != d.KCV
}

// withNewestKCV returns a copy of d. If d was recorded as lost but is in use by a member again, the
// copy has the check value of the newest DKEK that the device may have by now. A rekey provisions
// such a device like any other, but does not update the KCV in its row.
func (v *View) withNewestKCV(d *FormerDevice) *FormerDevice {
	updated := *d
	isLost := d.Lost != "" // Lost holds the operator's reason
	if !isLost || d.Serial == overflowSerial {
		return &updated
	}
	for m := range v.Members() {
		if m.Device == nil || m.Device.Serial != d.Serial {
			continue
		}
		kcv := v.newestPossibleKCV(m.ID, d.Serial, m.Device.KCV, sinceLogStart)
		if v.dkekRank(kcv) > v.dkekRank(updated.KCV) {
			updated.KCV = kcv
		}
	}
	return &updated
}

// sinceLogStart is the sinceIndex with which [View.newestPossibleKCV] considers all ceremonies.
const sinceLogStart = 0

// newestPossibleKCV returns the check value of the newest DKEK that a node's device may have. Normally
// this is kcv, the value that the node reported. But a provision ceremony may have released shares of a
// newer DKEK for the device, and the node may have loaded them without reporting it. If the state has such
// a ceremony, the result is the check value of that newer DKEK.
//
// Ceremonies that were closed before the log index sinceIndex are ignored.
func (v *View) newestPossibleKCV(node dkek.NodeID, serial string, kcv dkek.KCV, sinceIndex uint64) dkek.KCV {
	// Approvals of key operations are skipped because they can be numerous.
	for c := range v.CeremoniesExceptKeyUses() {
		releasedToNode := c.Kind == CeremonyProvision && len(c.Releases) > 0 && slices.Contains(c.Recipients, node)
		closedTooEarly := c.Closed != 0 && c.Closed < sinceIndex
		if !releasedToNode || closedTooEarly {
			continue
		}
		// c.Open is the encoded request, whose Source is the sharing from which the shares came.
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
	currentKCV := v.clusterRow.Proven.KCV
	departureIndex := d.Index

	// Find the oldest sharing of the current DKEK that took effect and is still in the state. Normally it is
	// the one that the last rekey dealt.
	for sharing := range v.Sharings() {
		activationIndex := sharing.Proven // 0 if the sharing never became current
		if sharing.KCV != currentKCV || activationIndex == 0 {
			continue
		}
		if departureIndex >= activationIndex {
			return false
		}
		if sharing.Plan.IsRekey() {
			return true
		}
		// This sharing is not that of a rekey. Either there has been none, or its sharing is not in the state
		// and d may have left before or after it. Compare the times instead of the log indexes. A recovery
		// can set the log time back, so the times prove nothing if the rekey appears to lie in the future.
		rekeyTime := v.clusterRow.Replaced // 0 if there has been no rekey
		return d.Time < rekeyTime && rekeyTime <= v.Time()
	}
	return false
}
