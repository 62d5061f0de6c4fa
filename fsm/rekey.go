package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// A rekey replaces the DKEK, which wraps the blobs of all key versions. The replaced DKEK is called
// the former DKEK. A rekey cannot be aborted once its first step has succeeded, so it creates
// everything new before it destroys anything old:
//
//  1. Deal: a reshare ceremony deals shares of a new DKEK. The holders retain their old shares.
//  2. Rewrap: a ceremony gives each version a blob under the new DKEK (see RewrapTerms). Until it
//     succeeds, a rewrap is "due", and the keys depend on the shares of the former DKEK. A cluster
//     without keys skips this step.
//  3. Reprovision: each device gets the new DKEK.
//  4. Drop: DropFormer removes the blobs under the former DKEK.
//  5. Retire: another reshare tells the holders to erase their shares of the former DKEK.
//
// From step 1 on, the dealing plan of each sharing names the former DKEK in Plan.Former, even after
// it is retired. Before the first rekey, Plan.Former is nil. Its method RetainsShares is true only
// between steps 1 and 5.
//
// A sharing has the status "dealing" while its shares are created, and is then staged until it is proven
// and becomes current. A sharing that is abandoned before that is "dropped".
//
// This file has the queries about the progress of a rekey, and the checks that order its steps. The
// current sharing is called "proven" in names such as ProvenSharing and Cluster.Proven.

// rekeySince is the first command version in which the DKEK can be replaced.
const rekeySince = 10

// FormerSharing returns the last sharing of the former DKEK. It returns false if there has been no
// rekey, or if the former DKEK is retired.
func (v *View) FormerSharing() (*SharingRow, bool) {
	if current, ok := v.ProvenSharing(); ok && current.Plan.Former.RetainsShares() {
		return v.Sharing(current.Plan.Former.Epoch, current.Plan.Former.Attempt)
	}
	return nil, false
}

// IsFormer reports whether kcv is the check value of a former DKEK that is not yet retired.
func (v *View) IsFormer(kcv dkek.KCV) bool {
	former, ok := v.FormerSharing()
	return ok && former.KCV == kcv
}

// RewrapDue reports whether a rewrap has yet to succeed. One becomes due when a rekey finds keys to
// rewrap, or when a key is imported under the former DKEK. While it is due, a version's blob under
// the current DKEK may be missing or unchecked.
func (v *View) RewrapDue() bool { return v.clusterRow != nil && v.clusterRow.RewrapDue }

// NeedsFormer reports whether keys still depend on the former DKEK. They do while a rewrap is due
// and some version that is not destroyed has a blob under that DKEK.
func (v *View) NeedsFormer() bool {
	if _, hasFormer := v.FormerSharing(); !hasFormer || !v.RewrapDue() {
		return false
	}
	counts := v.RekeyCounts()
	return counts.NotRewrapped+counts.FormerBlobs > 0
}

// MembersWithFormerDKEK returns the members whose devices, as last reported, have the former DKEK.
// It returns nil once that DKEK is retired.
func (v *View) MembersWithFormerDKEK() (members []*Member) {
	for member := range v.Members() {
		if member.Device != nil && v.IsFormer(member.Device.KCV) {
			members = append(members, member)
		}
	}
	return members
}

// RekeyCounts counts the key versions that a rekey affects. Destroyed versions are not counted.
type RekeyCounts struct {
	NotRewrapped int // versions without a blob under the current DKEK
	FormerBlobs  int // versions with blobs under both the current and the former DKEK
	Older        int // versions that an earlier DKEK may expose; see View.IsOlder
}

// RekeyCounts returns the current counts. It does not scan the versions, but uses [View.Census], which
// has a precomputed total for each class of versions with the same properties.
func (v *View) RekeyCounts() (counts RekeyCounts) {
	for class, count := range v.Census() {
		if !class.State.Live() || v.clusterRow == nil {
			continue
		}
		notRewrapped := class.KCV != v.clusterRow.Proven.KCV
		if notRewrapped {
			counts.NotRewrapped += count
		} else if class.FormerKCV != (dkek.KCV{}) {
			counts.FormerBlobs += count
		}
		// Born is the check value of an earlier DKEK that may have wrapped the versions, or zero.
		hadEarlierDKEK := class.Born != dkek.KCV{}
		if notRewrapped || hadEarlierDKEK {
			counts.Older += count
		}
	}
	return counts
}

// IsOlder reports whether version is, or may once have been, wrapped under an earlier DKEK than the
// current one. A rekey does not protect such a version, because the earlier DKEK and a backup from
// its time still yield the key. IsOlder returns false for a destroyed version.
func (v *View) IsOlder(version *Version) bool {
	if !version.State.Live() || v.clusterRow == nil {
		return false
	}
	hadEarlierDKEK := version.Born != dkek.KCV{}
	notRewrapped := version.Material.KCV != v.clusterRow.Proven.KCV
	return hadEarlierDKEK || notRewrapped
}

// validateRekey checks the fields of a ceremony request that replace or retire a DKEK, without
// consulting the state. Both steps must be ordinary reshares with approvals of their own, and the
// request that the operators sign must agree with its dealing plan about the DKEK concerned.
func (r *CeremonyRequest) validateRekey() *Error {
	// Requests to create a DKEK or an escrow also contain a dealing plan, but are never part of a rekey.
	createNamesFormer := r.Kind == CeremonyCreate && r.Plan != nil && r.Plan.Former != nil
	escrowNamesFormer := r.Escrow != nil && r.Escrow.Plan.Former != nil
	if createNamesFormer || escrowNamesFormer {
		return refuse(BadRequest, "malformed ceremony request: only a reshare can specify a former DKEK")
	}

	replaces := r.Plan != nil && r.Plan.IsRekey()
	retires := r.Retire != dkek.KCV{}
	if !replaces && !retires {
		return nil
	}

	// Two special forms of reshare are excluded. One reuses the approvals of the provision that announced
	// it, which Cites identifies. The other reads the DKEK from share files stored outside the cluster.
	isReshare := r.Kind == CeremonyReshare && r.Plan != nil
	inheritsApprovals := r.Cites != nil
	dealsFromFiles := len(r.Files) > 0
	if !isReshare || inheritsApprovals || dealsFromFiles {
		return refuse(BadRequest,
			"replacing or retiring a DKEK requires a separately approved reshare that does not use share files")
	}
	// Source is the sharing that the reshare succeeds.
	if replaces && formerSharingRef(r.Plan.Former) != r.Source {
		return refuse(BadRequest,
			"malformed rekey request: the DKEK to replace does not match the request's source shares")
	}
	if retires && (!hasRetiredFormer(r.Plan) || r.Plan.Former.KCV != r.Retire) {
		return refuse(BadRequest,
			"malformed ceremony request: its plan for the new shares does not retire the specified DKEK")
	}
	return nil
}

// hasRetiredFormer reports whether plan names a former DKEK and marks it as retired.
func hasRetiredFormer(plan *dkek.Plan) bool { return plan.Former != nil && plan.Former.Retired }

// formerSharingRef returns a reference to the last sharing of a former DKEK.
func formerSharingRef(former *dkek.Former) SharingRef {
	return SharingRef{Epoch: former.Epoch, Attempt: former.Attempt, Hash: former.Hash, KCV: former.KCV}
}

// Follows returns an error unless the dealing plan of a reshare request is a valid successor of the
// sharing previous. The rules depend on whether the request replaces the DKEK, retires the former
// DKEK, deals from share files, or is a plain reshare. The plan has one check for each case.
//
// Follows does not consult the state, so a dealer can check the request against the sharing to
// which its own share belongs.
func (r *CeremonyRequest) Follows(previous *dkek.Sharing) error {
	switch {
	case r.Plan.IsRekey():
		return r.Plan.Replaces(previous, r.Source.KCV)
	case r.Retire != dkek.KCV{}:
		return r.Plan.Retires(previous, r.Source.KCV)
	case len(r.Files) > 0:
		// The shares are "typed in" from the files that people keep outside the cluster.
		return r.Plan.FollowsTyped(previous, r.Source.KCV)
	}
	return r.Plan.Follows(previous, r.Source.KCV)
}

// RekeyObstacles returns the reasons why a rekey cannot start, as far as the replicated state shows
// them, or nil if there are none.
func (v *View) RekeyObstacles() (obstacles []*Error) {
	current, ok := v.ProvenSharing()
	if !ok {
		return []*Error{refuse(WrongState, "there is no DKEK yet")}
	}
	if err := v.checkNotRebuilding(); err != nil {
		return []*Error{err}
	}

	// A dealing plan names only one former DKEK. If there was an earlier rekey, the shares of the
	// DKEK that it replaced must be erased first, because another rekey would lose track of them.
	former := current.Plan.Former
	if former.RetainsShares() {
		obstacles = append(obstacles, refuse(WrongState,
			"the DKEK %v, which the previous rekey replaced, is not retired yet", former.KCV).
			WithCause(cause.RetirementDue))
	} else {
		for member := range v.Members() {
			if v.hasUnerasedFormerShare(member, former) {
				obstacles = append(obstacles, refuse(WrongState,
					"member %s has not yet erased its share of the retired DKEK", member.Name).
					WithCause(cause.FormerShareUnerased))
			}
		}
	}
	return append(obstacles, v.rewrapObstacles()...)
}

// rewrapObstacles returns an error for each member whose device uses a blob format that cannot be
// rewrapped (see [IsRewrappable]), and one more if any key versions have a blob in such a format.
func (v *View) rewrapObstacles() (obstacles []*Error) {
	// To rewrap a blob, a node must be able to decrypt it in its own memory, outside the device.
	isUnreadable := func(blobKind string) bool { return !IsRewrappable(blobKind) }
	for member := range v.Members() {
		if member.Device != nil && slices.ContainsFunc(member.Device.BlobKinds, isUnreadable) {
			obstacles = append(obstacles, refuse(WrongState,
				"%s has a YubiHSM, or another device whose keys cannot be rewrapped under a new DKEK, "+
					"so the DKEK cannot be replaced", member.Name))
		}
	}

	unreadable := 0
	for class, count := range v.Census() {
		if class.State.Live() && isUnreadable(class.BlobKind) {
			unreadable += count
		}
	}
	if unreadable > 0 {
		obstacles = append(obstacles, refuse(WrongState,
			"%s wrapped by a YubiHSM, or in another format that cannot be rewrapped under a new DKEK, "+
				"so the DKEK cannot be replaced",
			words.Count(unreadable, "key version is", "key versions are")))
	}
	return obstacles
}

// hasUnerasedFormerShare reports whether member has a share of the given former DKEK, from any
// sharing, whose erasure it has not reported. It returns false if former is nil.
func (v *View) hasUnerasedFormerShare(member *Member, former *dkek.Former) bool {
	if former == nil {
		return false
	}
	for sharing := range v.Sharings() {
		if sharing.KCV != former.KCV || slices.Contains(sharing.Erased, member.ID) {
			continue
		}
		// Every holder of a sharing is assumed to have a share. A dropped sharing may never have been
		// dealt completely, so there only the holders that acknowledged their share count.
		isHolder := sharing.Status != SharingDropped && sharing.hasHolder(member.ID)
		if isHolder || slices.Contains(sharing.Acked, member.ID) {
			return true
		}
	}
	return false
}

// checkCanRetireDKEK checks that a reshare with the given plan may retire the former DKEK. No key
// and no member's device may still use that DKEK.
//
// A node erases its share of the former DKEK only after it has verified the retirement itself, which
// it does when it takes part in this reshare. Each member that has such a share must therefore be a
// holder in the plan.
func (v *View) checkCanRetireDKEK(plan *dkek.Plan) *Error {
	counts := v.RekeyCounts()
	switch {
	case v.RewrapDue() || counts.NotRewrapped > 0:
		return refuse(WrongState, "the keys are not rewrapped yet").WithCause(cause.RekeyDue)
	case counts.FormerBlobs > 0 || len(v.MembersWithFormerDKEK()) > 0:
		return refuse(WrongState, "some devices or wrapped keys still use the former DKEK").WithCause(cause.RekeyDue)
	}
	for member := range v.Members() {
		if v.hasUnerasedFormerShare(member, plan.Former) && plan.HolderIndex(member.ID) < 0 {
			return refuse(WrongState,
				"%s has a share of the former DKEK, so it must be a holder in this reshare, or be removed; "+
					"otherwise it cannot erase that share", member.Name)
		}
	}
	return nil
}

// checkRekeyActivation checks that a staged sharing which replaces or retires a DKEK can still
// become current. The state may have changed since the ceremony was opened: for example, a member
// may have reported a device whose blobs cannot be rewrapped.
func (v *View) checkRekeyActivation(sharing *SharingRow) *Error {
	if sharing.Status == SharingStaged && sharing.Plan.IsRekey() {
		if obstacles := v.rewrapObstacles(); obstacles != nil {
			return obstacles[0]
		}
	}

	_, hasFormer := v.FormerSharing()
	retires := hasFormer && hasRetiredFormer(&sharing.Plan)
	if retires && (v.RewrapDue() || v.RekeyCounts().NotRewrapped > 0) {
		return refuse(WrongState, "cannot retire the former DKEK, because a key needs it again").
			WithCause(cause.RekeyDue)
	}
	return nil
}

// recordDKEKChange is called when the sharing next succeeds previous, which is nil for a cluster's
// first sharing. If next replaces or retires a DKEK, it adds an audit record. For a replacement, it
// also records the time, and makes a rewrap due if there are keys to rewrap.
func (t *txn) recordDKEKChange(previous, next *SharingRow) {
	if previous == nil {
		return
	}
	switch {
	case previous.KCV != next.KCV:
		// The versions table includes destroyed versions, each of which also has one row in the
		// tombstones table. The rows are counted rather than read, because a restore may not have
		// loaded the versions into memory.
		hasLiveVersions := t.rowCount(TableVersions) > t.rowCount(TableTombstones)
		t.updateCluster(func(c *Cluster) {
			c.RewrapDue = hasLiveVersions
			c.RekeyDue = false
			c.Replaced = t.now // the time of the latest rekey
		})
		t.audit("dkek replace", next.KCV.String(), "",
			newAttrs("kcv", next.KCV.String()).with("former_kcv", previous.KCV.String()))
	case previous.Plan.Former.RetainsShares() && !next.Plan.Former.RetainsShares():
		t.audit("dkek retire", previous.Plan.Former.KCV.String(), "",
			newAttrs("kcv", next.KCV.String()).with("former_kcv", previous.Plan.Former.KCV.String()))
	}
}

// canReleaseShares reports whether holders may release their shares of sharing for a device or a
// host to reconstruct the DKEK. They may if the sharing is staged or current. They may release
// shares of the former DKEK only while a rewrap is due, since keys may still depend on it.
func (v *View) canReleaseShares(sharing *SharingRow) bool {
	return sharing.isStagedOrProven() || (sharing.Status == SharingFormer && v.RewrapDue())
}

// countRemainingHolders returns the number of holders of sharing that are still members, not
// counting the node excluded. A zero ID excludes nobody.
func (v *View) countRemainingHolders(sharing *SharingRow, excluded dkek.NodeID) (count int) {
	for _, holder := range sharing.Plan.Holders {
		if _, isMember := v.Member(holder.Node); isMember && holder.Node != excluded {
			count++
		}
	}
	return count
}

// checkAdoptUnderFormer checks that a key which is wrapped under the former DKEK may be imported.
// Such a key comes from the quarantine of a device that still has that DKEK (see [KeyImport.Former]).
// It may be imported if a rewrap under the current DKEK is still possible.
func (v *View) checkAdoptUnderFormer(material *Material) *Error {
	former, ok := v.FormerSharing()
	if !ok || former.KCV != material.KCV {
		return refuse(Conflict,
			"the key is wrapped under a DKEK with check value %v, which is not the cluster's former DKEK, "+
				"so the key cannot be adopted", material.KCV)
	}
	if !IsRewrappable(material.BlobKind) {
		return refuse(WrongState,
			"the key is wrapped under the former DKEK, in a format that cannot be rewrapped, "+
				"so it cannot be adopted: keep the device if you need the key")
	}
	var excludeNobody dkek.NodeID
	if v.countRemainingHolders(former, excludeNobody) < former.Plan.Threshold {
		return refuse(WrongState,
			"too few shares of the former DKEK are left to rewrap this key, so it cannot be adopted: "+
				"keep the device if you need the key")
	}
	for sharing := range v.Sharings() {
		inProgress := sharing.Status == SharingDealing || sharing.Status == SharingStaged
		if inProgress && hasRetiredFormer(&sharing.Plan) {
			return refuse(WrongState,
				"the key needs the former DKEK, which is being retired: cancel that ceremony first")
		}
	}
	return nil
}
