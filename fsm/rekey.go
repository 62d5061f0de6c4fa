package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// RekeySince is the first command version in which the DKEK can be replaced.
const RekeySince = 10

// FormerSharing returns the last sharing of the DKEK that was replaced, until that DKEK is retired.
func (v *View) FormerSharing() (*SharingRow, bool) {
	if proven, ok := v.ProvenSharing(); ok && proven.Plan.Former.RetainsShares() {
		return v.Sharing(proven.Plan.Former.Epoch, proven.Plan.Former.Attempt)
	}
	return nil, false
}

// IsFormer reports whether a check value is that of the sharing that [View.FormerSharing] returns.
func (v *View) IsFormer(kcv dkek.KCV) bool {
	former, ok := v.FormerSharing()
	return ok && former.KCV == kcv
}

// RewrapDue reports whether some versions may have no checked blob under the DKEK in force.
func (v *View) RewrapDue() bool { return v.clusterRow != nil && v.clusterRow.RewrapDue }

// NeedsFormer reports whether a rewrap is due, and live versions have a blob under the former DKEK: their new ones are not checked yet.
func (v *View) NeedsFormer() bool {
	if _, kept := v.FormerSharing(); !kept || !v.RewrapDue() {
		return false
	}
	counts := v.RekeyCounts()
	return counts.NotRewrapped+counts.FormerBlobs > 0
}

// MembersWithFormerDKEK returns the members whose devices have the former DKEK.
func (v *View) MembersWithFormerDKEK() (members []*Member) {
	for m := range v.Members() {
		if m.Device != nil && v.IsFormer(m.Device.KCV) {
			members = append(members, m)
		}
	}
	return members
}

// RekeyCounts count the live versions that are not only under the DKEK in force.
type RekeyCounts struct {
	NotRewrapped int // they have no blob under it
	FormerBlobs  int // they have one, and also one under an earlier DKEK
	Older        int // they were under an earlier DKEK at some time
}

// RekeyCounts does not go through the versions.
func (v *View) RekeyCounts() (c RekeyCounts) {
	for class, count := range v.Census() {
		if !class.State.Live() || v.clusterRow == nil {
			continue
		}
		behind := class.KCV != v.clusterRow.Proven.KCV
		if behind {
			c.NotRewrapped += count
		} else if class.FormerKCV != (dkek.KCV{}) {
			c.FormerBlobs += count
		}
		if behind || class.Born != (dkek.KCV{}) {
			c.Older += count
		}
	}
	return c
}

// IsOlder reports whether a version is older than the DKEK in force: an earlier DKEK and a backup of its time give the key.
func (v *View) IsOlder(version *Version) bool {
	return version.State.Live() && v.clusterRow != nil && (version.Born != dkek.KCV{} || version.Material.KCV != v.clusterRow.Proven.KCV)
}

// validateRekey refuses an Open that deals a new DKEK or retires the former one and does not say so itself.
func (o *CeremonyRequest) validateRekey() *Error {
	fresh, retires := o.Plan != nil && o.Plan.IsRekey(), o.Retire != dkek.KCV{}
	switch {
	case o.Kind == CeremonyCreate && o.Plan != nil && o.Plan.Former != nil, o.Escrow != nil && o.Escrow.Plan.Former != nil:
		return refuse(BadRequest, "only a reshare names a former DKEK")
	case (fresh || retires) && (o.Kind != CeremonyReshare || o.Plan == nil || o.Cites != nil || len(o.Files) > 0):
		return refuse(BadRequest, "a DKEK is replaced or retired only by a reshare of the holders, with approvals of its own")
	case fresh && formerSharingRef(o.Plan.Former) != o.Source:
		return refuse(BadRequest, "a new DKEK replaces that of the source")
	case retires && (o.Plan.Former == nil || !o.Plan.Former.Retired || o.Plan.Former.KCV != o.Retire):
		return refuse(BadRequest, "the plan does not retire the DKEK that the Open names")
	}
	return nil
}

func formerSharingRef(f *dkek.Former) SharingRef {
	return SharingRef{Epoch: f.Epoch, Attempt: f.Attempt, Hash: f.Hash, KCV: f.KCV}
}

// Follows refuses an Open whose plan does not follow a sharing in the way that the Open says. It needs no
// state, so that a dealer can call it with the sharing of its own share.
func (o *CeremonyRequest) Follows(previous *dkek.Sharing) error {
	follows := o.Plan.Follows
	switch {
	case o.Plan.IsRekey():
		follows = o.Plan.Replaces
	case o.Retire != dkek.KCV{}:
		follows = o.Plan.Retires
	case len(o.Files) > 0:
		follows = o.Plan.FollowsTyped
	}
	return follows(previous, o.Source.KCV)
}

// RekeyObstacles returns what keeps the DKEK from being replaced, as far as the state knows.
func (v *View) RekeyObstacles() (obstacles []*Error) {
	add := func(format string, args ...any) { obstacles = append(obstacles, refuse(WrongState, format, args...)) }
	proven, ok := v.ProvenSharing()
	if !ok {
		return []*Error{refuse(WrongState, "there is no DKEK yet")}
	}
	if err := v.checkNotRebuilding(); err != nil {
		return []*Error{err}
	}
	if proven.Plan.Former.RetainsShares() {
		add("the DKEK %v, which was replaced before, is not retired yet: nodectl dkek reshare --retire", proven.Plan.Former.KCV)
	}
	for m := range v.Members() {
		if !proven.Plan.Former.RetainsShares() && v.hasUnerasedFormerShare(m, proven.Plan.Former) { // the next plan would not name that DKEK
			add("%s has yet to erase its share of the DKEK that was retired: bring it back, remove it, or retire again", m.Name)
		}
	}
	return append(obstacles, v.rewrapObstacles()...)
}

// rewrapObstacles names the devices and versions whose blobs no host can read.
func (v *View) rewrapObstacles() (obstacles []*Error) {
	for m := range v.Members() {
		if m.Device != nil && slices.ContainsFunc(m.Device.BlobKinds, func(kind string) bool { return !IsRewrappable(kind) }) {
			obstacles = append(obstacles, refuse(WrongState, "%s has a YubiHSM, or another device whose wrapped keys no host can read", m.Name))
		}
	}
	unreadable := 0
	for class, count := range v.Census() {
		if class.State.Live() && !IsRewrappable(class.BlobKind) {
			unreadable += count
		}
	}
	if unreadable > 0 {
		obstacles = append(obstacles, refuse(WrongState, "%s wrapped by a YubiHSM, or in another way that no host can read",
			words.Count(unreadable, "key version is", "key versions are")))
	}
	return obstacles
}

// hasUnerasedFormerShare reports whether a member has yet to erase a share of a DKEK that was replaced. former may be nil.
func (v *View) hasUnerasedFormerShare(m *Member, former *dkek.Former) bool {
	for s := range v.Sharings() {
		got := s.Status != SharingDropped && s.hasHolder(m.ID) || slices.Contains(s.Acked, m.ID)
		if former != nil && s.KCV == former.KCV && got && !slices.Contains(s.Erased, m.ID) {
			return true
		}
	}
	return false
}

// checkCanRetireDKEK checks that no key needs the former DKEK, and that each member with a share of it checks that too.
func (v *View) checkCanRetireDKEK(plan *dkek.Plan) *Error {
	counts := v.RekeyCounts()
	switch {
	case v.RewrapDue() || counts.NotRewrapped > 0:
		return refuse(WrongState, "the keys are not rewrapped yet: nodectl dkek rekey")
	case counts.FormerBlobs > 0 || len(v.MembersWithFormerDKEK()) > 0:
		return refuse(WrongState, "devices or wrapped keys still have the former DKEK: nodectl dkek rekey")
	}
	for m := range v.Members() {
		if v.hasUnerasedFormerShare(m, plan.Former) && plan.HolderIndex(m.ID) < 0 {
			return refuse(WrongState, "%s has a share of the former DKEK, so it must be a holder in this reshare, or be removed", m.Name)
		}
	}
	return nil
}

// checkRekeyActivation checks a staged sharing again that replaces the DKEK, or retires the former one.
func (v *View) checkRekeyActivation(s *SharingRow) *Error {
	if obstacles := v.rewrapObstacles(); s.Status == SharingStaged && s.Plan.IsRekey() && obstacles != nil {
		return obstacles[0]
	}
	if _, kept := v.FormerSharing(); kept && s.Plan.Former != nil && s.Plan.Former.Retired && (v.RewrapDue() || v.RekeyCounts().NotRewrapped > 0) {
		return refuse(WrongState, "a key needs the former DKEK again: rewrap it first")
	}
	return nil
}

// recordDKEKChange does what follows if a sharing that comes into force is of another DKEK than the one before, or retires one.
func (t *txn) recordDKEKChange(before, next *SharingRow) {
	switch {
	case before == nil:
	case before.KCV != next.KCV:
		due := t.rowCount(TableVersions) > t.rowCount(TableTombstones) // a restore may not have the versions in memory
		t.updateCluster(func(c *Cluster) { c.RewrapDue, c.Replaced = due, t.now })
		t.audit("dkek replace", next.KCV.String(), "", newAttrs("kcv", next.KCV.String()).with("former_kcv", before.KCV.String()))
	case before.Plan.Former.RetainsShares() && !next.Plan.Former.RetainsShares():
		t.audit("dkek retire", before.Plan.Former.KCV.String(), "", newAttrs("kcv", next.KCV.String()).with("former_kcv", before.Plan.Former.KCV.String()))
	}
}

// canReleaseShares reports whether shares of a sharing may go into a device or a host. Those of the former DKEK may while a rewrap is due.
func (v *View) canReleaseShares(s *SharingRow) bool {
	return s.isStagedOrProven() || s.Status == SharingFormer && v.RewrapDue()
}

// countRemainingHolders counts the holders of a sharing that are members, without one node.
func (v *View) countRemainingHolders(s *SharingRow, without dkek.NodeID) (count int) {
	for _, h := range s.Plan.Holders {
		if _, is := v.Member(h.Node); is && h.Node != without {
			count++
		}
	}
	return count
}

// checkAdoptUnderFormer checks that a key under the former DKEK can still be rewrapped.
func (v *View) checkAdoptUnderFormer(m *Material) *Error {
	former, ok := v.FormerSharing()
	if !ok || former.KCV != m.KCV {
		return refuse(Conflict, "key is wrapped under a DKEK with check value %v, which is not the former one", m.KCV)
	}
	if !IsRewrappable(m.BlobKind) {
		return refuse(WrongState, "no host could rewrap this key")
	}
	if v.countRemainingHolders(former, dkek.NodeID{}) < former.Plan.Threshold {
		return refuse(WrongState, "too few shares of the former DKEK are left to rewrap this key")
	}
	for s := range v.Sharings() {
		if (s.Status == SharingDealing || s.Status == SharingStaged) && s.Plan.Former != nil && s.Plan.Former.Retired {
			return refuse(WrongState, "the former DKEK is being retired: end that ceremony first")
		}
	}
	return nil
}
