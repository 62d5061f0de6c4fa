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

// A restore takes the replicated state back in time, but not the shares on the nodes' disks. If there was
// a reshare or a rekey after the backup, the holders may have erased the shares to which the backup
// refers. The restored cluster must then continue with the later sharing.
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
//
// Two kinds of plan appear here. A dealing plan ([dkek.Plan]) describes a sharing. A restore plan ([Plan]) is
// created on one node and checked by the others, and contains the statement that the operators sign.
//
// Embedded nodes can store their state in the log of their host program. If that program is restored from a
// backup of its own, the state goes back in time as well, so [PlanNewIncarnation] uses this file too. "The
// backup" then means the state in the restored log.

// A sharingSelection identifies the sharing that will be current after a restore, and describes this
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

	// ownShareErr is set if this node is a holder of the selected sharing, but its share is missing or
	// cannot be read.
	ownShareErr error

	held     map[share.Name]share.HeldShare // the shares on this node's disk
	reported map[share.Name]bool            // the sharings on which this node may have signed a report
}

// selectSharing selects the sharing that will be current after the cluster is restored to view, the state
// in the backup. That is the sharing with the highest epoch among the following:
//
//   - the current sharing in view;
//   - the newest sharing of which this node has a proof;
//   - planned, the sharing that a restore plan specifies, unless it is nil.
//
// It returns an error if that sharing would not give access to the keys in view, or if this node's
// shares or proofs contradict it.
func selectSharing(n *local.Node, view *fsm.View, planned *plannedSharing) (*sharingSelection, error) {
	store, selection, err := loadLocalShares(n)
	if err != nil {
		return nil, err
	}
	newest, err := store.NewestProven()
	if err != nil {
		return nil, err
	}
	if planned != nil && (newest == nil || newest.Sharing.Plan.Epoch < planned.Sharing.Plan.Epoch) {
		newest = &planned.ProvenSharing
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
		if err := selection.loadFormerSharing(store, atBackup, planned); err != nil {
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
// backup's current sharing, and planned may be nil.
//
// If the DKEK was replaced after the backup, the backup's keys must be rewrapped. That requires the last
// sharing of the backup's DKEK, which is normally atBackup. But if there was a reshare between the backup
// and the rekey, it is a later sharing, and has to come from this node's files or from planned.
func (s *sharingSelection) loadFormerSharing(
	store *share.Store, atBackup *fsm.SharingRow, planned *plannedSharing,
) error {
	// ref identifies the last sharing of the DKEK that the latest rekey replaced. It is nil if there was no
	// rekey, in which case the two KCVs below are equal.
	ref := s.newer.Plan.Former
	if s.newerKCV == atBackup.KCV || ref.Hash == atBackup.Hash {
		return nil // the DKEK was not replaced, or the backup already has its last sharing
	}
	s.former = store.FindSharing(share.Name{Epoch: ref.Epoch, Attempt: ref.Attempt}, ref.Hash)
	if s.former == nil && planned != nil {
		s.former = planned.former
	}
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
// lost lists the members that the restore removes. afterBackup is the phrase with which the notes refer
// to the time after the backup.
func (s *sharingSelection) addToTerms(
	terms *fsm.RestoreTerms, view *fsm.View, lost []dkek.NodeID, afterBackup string,
) (encodedSharing []byte, notes []string, err error) {
	// The backup may have been made in the middle of a rekey, before its keys were rewrapped.
	if former, ok := view.FormerSharing(); ok && view.RewrapDue() {
		notes = append(notes, "the backup was made during a rekey, so the keys must be rewrapped again "+
			"(nodectl cluster change --rekey). Until then, devices that have the new DKEK serve only the keys that they hold")
		notes = append(notes, formerHoldersWarning(view, &former.Plan, lost, laterBackupAdvice)...)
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
		"new DKEK shares were distributed %s: those of epoch %d, which this node has verified, remain current",
		afterBackup, s.newer.Plan.Epoch))

	if atBackup, _ := view.ProvenSharing(); atBackup.KCV != s.newerKCV {
		notes = append(notes, fmt.Sprintf("the DKEK was replaced %s: "+
			"the new DKEK (key check value %v) remains current, and the keys must be rewrapped again "+
			"(nodectl cluster change --rekey). Until then, devices that have the new DKEK serve only the keys that they hold",
			afterBackup, s.newerKCV))
		formerPlan := &atBackup.Plan
		if s.former != nil {
			formerPlan = &s.former.Plan
		}
		notes = append(notes, formerHoldersWarning(view, formerPlan, lost, laterBackupAdvice)...)
	}
	encodedSharing, err = fsm.EncodeSharings(s.newer, s.former)
	return encodedSharing, notes, err
}

// laterBackupAdvice is the advice that [formerHoldersWarning] gives in a restore.
const laterBackupAdvice = "Use a backup made after the keys were rewrapped"

// formerHoldersWarning returns a warning if, without the lost members, too few shares of the former DKEK
// remain to rewrap the keys. Otherwise it returns nil. formerPlan is the dealing plan of that DKEK's last
// sharing, and advice tells the operators what to do.
func formerHoldersWarning(view *fsm.View, formerPlan *dkek.Plan, lost []dkek.NodeID, advice string) []string {
	remaining := survey.ShareFacts(view, formerPlan).Without(lost...)
	goodShares := len(remaining.Holders(safety.ShareAvailable))
	if goodShares >= formerPlan.Threshold {
		return nil
	}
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
// checkOwnShare then records the reason in s.ownShareErr, and returns nil.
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
	case exists && held.Err != nil:
		s.ownShareErr = held.Err
	case exists && held.Sharing.Hash() != hash:
		return fmt.Errorf("this node's DKEK share %s belongs to a different set of shares than the backup's: "+
			"use another backup", name)
	case !exists && len(s.held) > 0:
		return fmt.Errorf("none of this node's DKEK shares belongs to the required set %s: "+
			"new shares were distributed after the backup, and this node has no valid proof of them: "+
			"create the plan on another node that holds a share", name)
	case !exists:
		s.ownShareErr = fmt.Errorf("share %s was not found on this node", name)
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

// checkTerms checks that the node which made a restore plan knew as much about the sharings as this node
// does. terms is the part of that plan's statement that describes the restore. It returns an error if this
// node knows of a higher epoch, or has selected a later sharing that terms do not specify. The plan must
// then be made on this node.
func (s *sharingSelection) checkTerms(terms *fsm.RestoreTerms) error {
	switch {
	case s.highestEpoch > terms.Epoch:
		return fmt.Errorf("this node has seen newer DKEK shares (epoch %d) than the plan records (epoch %d): "+
			"create the plan on this node",
			s.highestEpoch, terms.Epoch)
	case s.newer != nil && (terms.Sharing == nil || *terms.Sharing != s.newer.Hash()):
		return fmt.Errorf("the DKEK shares of epoch %d became current after the backup was made, "+
			"but the plan uses a different set of shares: create the plan on this node",
			s.newer.Plan.Epoch)
	}
	return nil
}
