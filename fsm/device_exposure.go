package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// ExposureSince is the first command version in which a cluster can be told what was exposed elsewhere:
// [DeviceLost], and Older and Weak in a [KeyImport].
const ExposureSince = 11

// unknownOlderKCV is the [Version.Born] of a version that was imported as older than the DKEK.
var unknownOlderKCV = dkek.KCV{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

// Exposure is what a device that left the cluster gives to whoever has it. Where the state cannot tell, it is the worse case.
type Exposure struct {
	// KCV is that of the DKEK in force, or else of the former one, if the device may have it. Otherwise it is the one last reported.
	KCV dkek.KCV
	// Replaced says that its DKEK wraps no new key.
	Replaced bool
	// OpensKeys says that its DKEK wraps new keys, or may have wrapped a version that is still live.
	OpensKeys bool
}

// Exposure judges a former device of this state.
func (d *FormerDevice) Exposure(v *View) Exposure {
	d = v.withCurrentKCV(d)
	proven, ok := v.ProvenSharing()
	if !ok || d.KCV == proven.KCV || v.isStagedDKEK(d.KCV) {
		return Exposure{KCV: d.KCV, OpensKeys: true}
	}
	// The log entries that a restore or recovery gave up may have refilled a member's device. The row that
	// counts devices has only the check value of the last one.
	uncertain := d.Serial == "" || v.Incarnation() > 1 && !isZeroNodeID(d.Node) || v.newestPossibleKCV(d.Node, d.Serial, d.KCV, 0) != d.KCV
	if uncertain && !v.leftBeforeLastRekey(d) {
		return Exposure{KCV: proven.KCV, OpensKeys: true}
	}
	e := Exposure{KCV: d.KCV, Replaced: true}
	if former := proven.Plan.Former; uncertain && former != nil && !v.leftBeforeRekeyTo(d, former.KCV) {
		e.KCV = former.KCV
	}
	for class := range v.Census() {
		born := cmp.Or(class.Born, class.KCV)
		// A DKEK from before the former one has wrapped nothing that was made under the former one.
		// An adopted version may be older than the state says.
		madeLater := proven.Plan.Former != nil && born == proven.Plan.Former.KCV && born != d.KCV && !uncertain && !class.Adopted
		e.OpensKeys = e.OpensKeys || class.State.Live() && born != proven.KCV && !madeLater
	}
	return e
}

// withCurrentKCV returns a lost device with the DKEK that it has now, if a member uses it. A rekey refills such a
// device like any other, and its row changes only when it leaves again.
func (v *View) withCurrentKCV(d *FormerDevice) *FormerDevice {
	present := *d
	for m := range v.Members() {
		if d.Lost == "" || d.Serial == "" || m.Device == nil || m.Device.Serial != d.Serial {
			continue
		}
		if kcv := v.newestPossibleKCV(m.ID, d.Serial, m.Device.KCV, 0); v.dkekRank(kcv) > v.dkekRank(present.KCV) {
			present.KCV = kcv
		}
	}
	return &present
}

// newestPossibleKCV returns the check value that a member reported for its device, or that of a newer DKEK whose shares
// were released for that device. The member may have refilled it, and not have reported that any more.
// Ceremonies that ended before the log index since do not count.
func (v *View) newestPossibleKCV(node dkek.NodeID, serial string, kcv dkek.KCV, since uint64) dkek.KCV {
	for c := range v.CeremoniesButUses() {
		if c.Kind != CeremonyProvision || len(c.Releases) == 0 || !slices.Contains(c.Recipients, node) || c.Closed != 0 && c.Closed < since {
			continue
		}
		o, err := parseCeremonyRequest(c.Open)
		if err != nil || v.dkekRank(o.Source.KCV) <= v.dkekRank(kcv) {
			continue
		}
		if target, err := o.Recipient(node); err == nil && target.DeviceSerial == serial {
			kcv = o.Source.KCV
		}
	}
	return kcv
}

// dkekRank orders DKEKs by their check values: a newer one has a higher number. All before the former one have 0.
func (v *View) dkekRank(kcv dkek.KCV) int {
	switch proven, ok := v.ProvenSharing(); {
	case ok && kcv == proven.KCV:
		return 2
	case v.isStagedDKEK(kcv):
		return 3
	case ok && proven.Plan.Former != nil && kcv == proven.Plan.Former.KCV:
		return 1
	}
	return 0
}

// isStagedDKEK reports whether a check value is that of a DKEK which may still come into force.
func (v *View) isStagedDKEK(kcv dkek.KCV) bool {
	for s := range v.Sharings() {
		if s.KCV == kcv && s.Status == SharingStaged {
			return true
		}
	}
	return false
}

// leftBeforeRekeyTo reports whether a device is known to have left before a rekey put this DKEK in force.
func (v *View) leftBeforeRekeyTo(d *FormerDevice, kcv dkek.KCV) bool {
	for s := range v.Sharings() {
		if s.KCV == kcv && s.Plan.IsRekey() {
			return d.Index < s.Proven
		}
	}
	return false
}

// leftBeforeLastRekey reports whether a device left before the DKEK in force replaced another one.
func (v *View) leftBeforeLastRekey(d *FormerDevice) bool {
	for s := range v.Sharings() {
		if s.KCV == v.clusterRow.Proven.KCV && s.Proven != 0 {
			// If the first sharing of this DKEK is forgotten, a later one proves too little, and the times must agree.
			return d.Index < s.Proven && (s.Plan.IsRekey() || d.Time < v.clusterRow.Replaced && v.clusterRow.Replaced <= v.Time())
		}
	}
	return false
}
