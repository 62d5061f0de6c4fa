package recovery

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// Restoring a host program takes the replicated state back in time, but not the shares on the nodes' disks. If there
// was a reshare or a rekey after the host program's backup, the holders may have erased the shares to which the backup
// refers. The resumed cluster must then continue with the later sharing.
//
// This file determines that sharing. Its evidence is what the node has stored outside the log:
//
//   - The node's shares.
//   - A list of the sharings on which the node has signed a report. With a report, a holder states that it
//     has tested a new sharing: a threshold of the shares yielded a DKEK with a certain check value.
//   - The proofs of the sharings that became current. A proof contains the public data of its sharing, and
//     needs a report from every holder.
//
// A rekey replaces the DKEK, after which the keys are rewrapped: encrypted under the new DKEK. The rewrap
// needs the shares of the replaced DKEK, which is called the former DKEK.

// A sharingSelection identifies the sharing that will be current after a resume, and describes this
// node's own shares.
type sharingSelection struct {
	// highestEpoch is the highest epoch for which this node has a share, a report or a proof.
	highestEpoch uint64

	// currentPlan is the dealing plan of the selected sharing. It is nil if there is no DKEK yet.
	currentPlan *dkek.Plan

	// newer is the selected sharing if it is later than the backup's, and nil otherwise. newerKCV is the
	// check value of its DKEK.
	newer    *dkek.Sharing
	newerKCV dkek.KCV

	// former is the last sharing of the backup's DKEK. It is set only if the backup was followed by a reshare
	// and then by a rekey. The rewrap then needs this sharing, which the backup does not have.
	former *dkek.Sharing

	held     map[share.Name]share.HeldShare // the shares on this node's disk
	reported map[share.Name]bool            // the sharings on which this node may have signed a report
}

// selectSharing selects the sharing that will be current after the cluster is restored to view, the state
// in the backup. That is the current sharing in view, unless this node has a proof of a later one.
//
// It returns an error if that sharing would not give access to the keys in view, or if this node's
// shares or proofs contradict it.
func selectSharing(n *local.Node, view *fsm.View) (*sharingSelection, error) {
	store, selection, err := loadLocalShares(n)
	if err != nil {
		return nil, err
	}
	newest, err := store.NewestProven()
	if err != nil {
		return nil, err
	}

	atBackup, hasDKEK := view.ProvenSharing() // the sharing that was current when the backup was made
	if !hasDKEK {
		if newest != nil {
			return nil, errors.New(
				"the backup was made before the DKEK was created, so it contains no keys: use a newer backup")
		}
		return selection, nil
	}
	if newest != nil {
		if err := checkSharingsAgree(newest, atBackup); err != nil {
			return nil, err
		}
	}

	selection.currentPlan = &atBackup.Plan
	hash := atBackup.Hash
	if newest != nil && newest.Sharing.Plan.Epoch > atBackup.Plan.Epoch {
		// GoesOnWith checks that the later sharing still gives access to the backup's keys.
		if err := view.GoesOnWith(&newest.Sharing.Plan, newest.KCV); err != nil {
			return nil, err
		}
		selection.currentPlan = &newest.Sharing.Plan
		selection.newer, selection.newerKCV = newest.Sharing, newest.KCV
		if err := selection.loadFormerSharing(store, atBackup); err != nil {
			return nil, err
		}
		hash = newest.Sharing.Hash()
	}
	err = selection.checkOwnShare(n.ID(), hash)
	return selection, err
}

// checkSharingsAgree returns an error if proven and the backup's current sharing cannot belong to the same
// history: their DKEKs differ without a rekey in between, or they are different sharings of the same epoch.
func checkSharingsAgree(proven *share.ProvenSharing, atBackup *fsm.SharingRow) error {
	provenPlan := &proven.Sharing.Plan
	rekeyInBetween := isAfterRekey(provenPlan, &atBackup.Plan) || isAfterRekey(&atBackup.Plan, provenPlan)
	if proven.KCV != atBackup.KCV && !rekeyInBetween {
		return fmt.Errorf("the backup is for a different DKEK (key check value %v) than this node's shares (%v): "+
			"use a backup that was made with this node's DKEK",
			atBackup.KCV, proven.KCV)
	}
	if provenPlan.Epoch == atBackup.Plan.Epoch && proven.Sharing.Hash() != atBackup.Hash {
		return fmt.Errorf("the backup records a different set of DKEK shares for epoch %d than the one that this "+
			"node has verified: use another backup",
			atBackup.Plan.Epoch)
	}
	return nil
}

// isAfterRekey reports whether a rekey may have taken place between two dealing plans: later has the
// higher epoch, and its DKEK has replaced a former one. That is not certain, because reshares carry the
// Former field over, so the rekey may also have preceded both plans.
func isAfterRekey(later, earlier *dkek.Plan) bool {
	return later.Former != nil && later.Epoch > earlier.Epoch
}

// loadFormerSharing sets s.former, if the restore needs it. s.newer must be set. atBackup is the
// backup's current sharing.
//
// If the DKEK was replaced after the backup, the backup's keys must be rewrapped. That requires the last
// sharing of the backup's DKEK, which is normally atBackup. But if there was a reshare between the backup
// and the rekey, it is a later sharing, and has to come from this node's files.
func (s *sharingSelection) loadFormerSharing(store *share.Store, atBackup *fsm.SharingRow) error {
	// ref identifies the last sharing of the DKEK that the latest rekey replaced. It is nil if there was no
	// rekey, in which case the two KCVs below are equal.
	ref := s.newer.Plan.Former
	if s.newerKCV == atBackup.KCV || ref.Hash == atBackup.Hash {
		return nil // the DKEK was not replaced, or the backup already has its last sharing
	}
	s.former = store.FindSharing(share.Name{Epoch: ref.Epoch, Attempt: ref.Attempt}, ref.Hash)
	if s.former == nil {
		return fmt.Errorf("the DKEK was replaced after the backup was made, "+
			"and this node has no record of the former DKEK's last set of shares (epoch %d): "+
			"create the plan on a node that holds one of those shares", ref.Epoch)
	}
	return nil
}

// addToTerms records the selected sharing in terms, the part of the statement that describes a restore, if
// that sharing is later than the one in view. It returns the value for [Plan.Sharing], and notes on any
// reshare or rekey that affects the restore.
//
// lost lists the members that the restore removes.
func (s *sharingSelection) addToTerms(
	terms *fsm.RestoreTerms, view *fsm.View, lost []dkek.NodeID,
) (encodedSharing []byte, notes []string, err error) {
	// The backup may have been made in the middle of a rekey, before its keys were rewrapped.
	if former, ok := view.FormerSharing(); ok && view.RewrapDue() {
		notes = append(notes, "the backup was made during a rekey, so the keys must be rewrapped again "+
			"(nodectl cluster change --rekey). Until then, devices that have the new DKEK serve only the keys that they hold")
		notes = append(notes, formerHoldersWarning(view, &former.Plan, lost)...)
	}
	if s.newer == nil {
		return nil, notes, nil
	}

	terms.Sharing = new(s.newer.Hash())
	// A dealing plan normally contains the check value. That of a rekey does not, because it is made before
	// the new DKEK exists.
	if s.newer.Plan.IsRekey() {
		terms.KCV = s.newerKCV
	}
	notes = append(notes, fmt.Sprintf(
		"new DKEK shares were distributed after the backup: "+
			"those of epoch %d, which this node has verified, remain current",
		s.newer.Plan.Epoch))

	if atBackup, _ := view.ProvenSharing(); atBackup.KCV != s.newerKCV {
		notes = append(notes, fmt.Sprintf("the DKEK was replaced after the backup: "+
			"the new DKEK (key check value %v) remains current, and the keys must be rewrapped again "+
			"(nodectl cluster change --rekey). Until then, devices that have the new DKEK serve only the keys that they hold",
			s.newerKCV))
		formerPlan := &atBackup.Plan
		if s.former != nil {
			formerPlan = &s.former.Plan
		}
		notes = append(notes, formerHoldersWarning(view, formerPlan, lost)...)
	}
	encodedSharing, err = fsm.EncodeSharings(s.newer, s.former)
	return encodedSharing, notes, err
}

// formerHoldersWarning returns a warning if, without the lost members, too few shares of the former DKEK
// remain to rewrap the keys. Otherwise it returns nil. formerPlan is the dealing plan of that DKEK's last
// sharing.
func formerHoldersWarning(view *fsm.View, formerPlan *dkek.Plan, lost []dkek.NodeID) []string {
	remaining := survey.ShareFacts(view, formerPlan).Without(lost...)
	goodShares := len(remaining.Holders(safety.ShareAvailable))
	if goodShares >= formerPlan.Threshold {
		return nil
	}
	advice := "Use a backup made after the keys were rewrapped"
	for _, holder := range remaining.Shares {
		if holder.State == safety.ShareDamaged {
			advice += ". The share of " + holder.Name +
				" is recorded as damaged, and is not counted even if it was repaired since"
		}
	}
	return []string{fmt.Sprintf("WARNING: %s a share of the former DKEK, but rewrapping the keys requires %d: "+
		"the keys would survive only in the devices that already hold them. %s",
		words.Count(goodShares, "remaining member has", "remaining members have"), formerPlan.Threshold, advice)}
}

// loadLocalShares opens this node's share store and verifies the shares in it. It returns the store, and
// a selection in which only held, reported and highestEpoch are set.
func loadLocalShares(n *local.Node) (*share.Store, *sharingSelection, error) {
	box, err := n.DeriveBox(dkek.SealPurpose) // the cipher under which shares are sealed
	if err != nil {
		return nil, nil, err
	}
	// Check unseals and verifies the shares, and LoadReported fills store.Reported.
	store := &share.Store{Node: n, Box: box, CheckRequests: make(chan struct{}, 1)}
	if err := store.Check(); err != nil {
		return nil, nil, err
	}
	if _, err := store.LoadReported(); err != nil {
		return nil, nil, err
	}

	selection := &sharingSelection{held: store.Held(), reported: store.Reported}
	for name := range selection.held {
		selection.highestEpoch = max(selection.highestEpoch, name.Epoch)
	}
	for name := range selection.reported {
		selection.highestEpoch = max(selection.highestEpoch, name.Epoch)
	}
	proofNames, err := store.ListNames(share.ProofDir)
	for _, name := range proofNames {
		selection.highestEpoch = max(selection.highestEpoch, name.Epoch)
	}
	return store, selection, err
}

// checkOwnShare checks this node's share of the selected sharing, whose hash is given. self is this
// node's ID. It does nothing if the node is not a holder of that sharing.
//
// If the share is unreadable, or the node has no shares at all, the cluster merely has one holder fewer.
// checkOwnShare then returns nil.
//
// If the node has a share of a different sharing instead, checkOwnShare returns an error. The node has
// presumably replaced its share in a reshare. The other holders may have done the same, in which case the
// selected sharing could no longer yield the DKEK.
func (s *sharingSelection) checkOwnShare(self dkek.NodeID, hash dkek.Hash) error {
	if s.currentPlan.HolderIndex(self) < 0 {
		return nil
	}
	name := share.NameOf(s.currentPlan)
	held, exists := s.held[name]
	switch {
	case exists && held.Err == nil && held.Sharing.Hash() != hash:
		return fmt.Errorf("this node's DKEK share %s belongs to a different set of shares than the backup's: "+
			"use another backup", name)
	case !exists && len(s.held) > 0:
		return fmt.Errorf("none of this node's DKEK shares belongs to the required set %s: "+
			"new shares were distributed after the backup, and this node has no valid proof of them: "+
			"create the plan on another node that holds a share", name)
	}
	return nil
}

// uncertainSharingNotes warns of later sharings that may have become current without this node's knowledge.
// If one did, other holders may have erased their shares of the selected sharing. self is this node's ID.
//
// Holders erase their old shares only once they have a proof of the new sharing, and a proof needs a report
// from every holder. So there is a note for each later sharing on which this node has reported, unless view
// shows that the sharing was dropped.
func (s *sharingSelection) uncertainSharingNotes(view *fsm.View, self dkek.NodeID) (notes []string) {
	if s.currentPlan == nil {
		return nil
	}
	for _, name := range slices.SortedFunc(maps.Keys(s.reported), share.Name.Compare) {
		sharing := s.held[name].Sharing // nil if this node has no readable share of it
		if name.Epoch <= s.currentPlan.Epoch || isDroppedSharing(view, name, sharing) {
			continue
		}

		others := "the other members"
		if sharing != nil {
			var names []string
			for _, holder := range sharing.Plan.Holders {
				if holder.Node != self {
					names = append(names, local.MemberName(view, holder.Node))
				}
			}
			slices.Sort(names)
			others = fmt.Sprintf("the other holders of epoch %d (%s)", name.Epoch, strings.Join(names, ", "))
		}
		notes = append(notes, fmt.Sprintf("%s has tested newer DKEK shares (epoch %d), "+
			"but cannot tell whether they became current. "+
			"If they did, other nodes have erased the shares of epoch %d, on which this plan relies. "+
			"Create a plan on %s too, and prefer any plan that shows epoch %d as current",
			local.MemberName(view, self), name.Epoch, s.currentPlan.Epoch, others, name.Epoch))
	}
	return notes
}

// isDroppedSharing reports whether view shows that the named sharing was dropped before it became current.
// Two sharings can have the same name, so if sharing is not nil, its hash must match as well.
func isDroppedSharing(view *fsm.View, name share.Name, sharing *dkek.Sharing) bool {
	row, ok := view.Sharing(name.Epoch, name.Attempt)
	if !ok || row.Status != fsm.SharingDropped {
		return false
	}
	return sharing == nil || sharing.Hash() == row.Hash
}

// remainingHoldersNote returns a note that names the holders of a sharing who remain without the lost
// members, and states whether they are enough to provision a device. A holder that is no longer a member,
// or has reported its share as lost, is not counted. dealingPlan describes the sharing, and is nil if there
// is no DKEK.
func remainingHoldersNote(view *fsm.View, dealingPlan *dkek.Plan, lost []dkek.NodeID) string {
	if dealingPlan == nil {
		return "there is no DKEK yet"
	}

	// facts summarises which shares and keys the cluster has, according to view. That is the
	// backup's state, and dealingPlan may be from a later reshare or rekey. The shares of the current DKEK and
	// the check value of the former DKEK are therefore taken from dealingPlan. RecoveryAdvice uses the facts to
	// suggest what to do if too few holders remain.
	facts := survey.StoredFacts(view)
	facts.Current = survey.ShareFacts(view, dealingPlan)
	if dealingPlan.Former != nil {
		facts.Former.KCV = dealingPlan.Former.KCV
	}
	facts = facts.Without(lost...)

	holders := facts.Current.Holders(safety.ShareAvailable)
	if !facts.Current.Usable() { // fewer holders than the threshold
		advice := "do not wipe the devices; next, create shares with nodectl cluster change --escrow FILE or " +
			"--at NODE=COUNT. Without such files, migrate to a new cluster"
		if dealingPlan.Former != nil { // after a rekey, the remedy depends on which DKEK the files and keys have
			advice = "devices can no longer be provisioned; " + facts.RecoveryAdvice()
		}
		return fmt.Sprintf("only %d of the holders of DKEK shares (epoch %d) are left (%s), but %d are needed: %s",
			len(holders), dealingPlan.Epoch, strings.Join(holders, ", "), dealingPlan.Threshold, advice)
	}
	return fmt.Sprintf("%d holders of DKEK shares (epoch %d) are left (%s), and %d are needed: "+
		"devices can still be provisioned; run nodectl cluster change --reshare soon",
		len(holders), dealingPlan.Epoch, strings.Join(holders, ", "), dealingPlan.Threshold)
}
