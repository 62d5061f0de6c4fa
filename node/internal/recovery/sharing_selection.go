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

// sharingSelection says how this node's shares fit a backup.
type sharingSelection struct {
	highestEpoch uint64        // the highest of which there is a share, a report or a proof here
	currentPlan  *dkek.Plan    // of the sharing that goes on; nil without a DKEK
	newer        *dkek.Sharing // the same sharing, if it is later than the backup's
	newerKCV     dkek.KCV      // of newer
	former       *dkek.Sharing // the one that newer names as former, if that is later than the backup's too
	ownShareErr  error         // why this node's share of it is missing or cannot be read, or nil

	held     map[share.Name]share.HeldShare
	reported map[share.Name]bool // see LoadReported in package share
}

// selectSharing finds the sharing with which a backup can go on: the backup's own, or a later one
// that this node has seen proven. The proof has the public half of it. planned is the sharing
// that operators have signed for, or nil. It counts if this node has seen no newer one.
func selectSharing(n *local.Node, view *fsm.View, planned *plannedSharing) (*sharingSelection, error) {
	store, r, err := loadLocalShares(n)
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
	proven, ok := view.ProvenSharing()
	switch {
	case !ok && newest == nil:
		return r, nil
	case !ok:
		return nil, errors.New("the backup is from before the DKEK was made, and brings no key back: take one that was made after it")
	case newest != nil && newest.KCV != proven.KCV && !isAfterRekey(&newest.Sharing.Plan, &proven.Plan) && !isAfterRekey(&proven.Plan, &newest.Sharing.Plan):
		return nil, fmt.Errorf("the backup is of a DKEK with check value %v, and shares here are of one with %v", proven.KCV, newest.KCV)
	case newest != nil && newest.Sharing.Plan.Epoch > proven.Plan.Epoch:
		if err := view.GoesOnWith(&newest.Sharing.Plan, newest.KCV); err != nil {
			return nil, err
		}
		r.newer, r.newerKCV, r.currentPlan = newest.Sharing, newest.KCV, &newest.Sharing.Plan
		if err := r.loadFormerSharing(store, proven, planned); err != nil {
			return nil, err
		}
	case newest != nil && newest.Sharing.Plan.Epoch == proven.Plan.Epoch && newest.Sharing.Hash() != proven.Hash:
		return nil, fmt.Errorf("the backup has another sharing of epoch %d than the one that this node has seen proven", proven.Plan.Epoch)
	default:
		r.currentPlan = &proven.Plan
	}
	hash := proven.Hash
	if r.newer != nil {
		hash = r.newer.Hash()
	}
	return r, r.checkOwnShare(n.ID(), hash)
}

// isAfterRekey reports whether a plan is later than another one, and of a DKEK that has replaced one.
func isAfterRekey(later, earlier *dkek.Plan) bool {
	return later.Former != nil && later.Epoch > earlier.Epoch
}

// loadFormerSharing finds the last sharing of the backup's DKEK, if that DKEK was replaced after a reshare that the backup lacks.
func (r *sharingSelection) loadFormerSharing(store *share.Store, backups *fsm.SharingRow, planned *plannedSharing) error {
	f := r.newer.Plan.Former
	if r.newerKCV == backups.KCV || f.Hash == backups.Hash {
		return nil
	}
	if r.former = store.FindSharing(share.Name{Epoch: f.Epoch, Attempt: f.Attempt}, f.Hash); r.former == nil && planned != nil {
		r.former = planned.former
	}
	if r.former == nil {
		return fmt.Errorf("the DKEK was replaced after the backup was made, and this node does not know its last sharing, of epoch %d: "+
			"make the plan at a holder of that one", f.Epoch)
	}
	return nil
}

// addToTerms makes the later sharing part of a restore, if there is one. It returns Plan.Sharing, and the notes about it.
// lost are the members that do not go on.
func (r *sharingSelection) addToTerms(terms *fsm.RestoreTerms, view *fsm.View, lost []dkek.NodeID, since string) (
	sharing []byte, notes []string, err error) {
	if former, ok := view.FormerSharing(); ok && view.RewrapDue() {
		notes = append([]string{"the backup is from before the end of a rewrap, which is due again (nodectl dkek rekey). " +
			"Until then, devices that have the new DKEK serve only the keys that they hold"}, formerHoldersWarning(view, &former.Plan, lost, laterBackupAdvice)...)
	}
	if r.newer == nil {
		return nil, notes, nil
	}
	terms.Sharing = new(r.newer.Hash())
	if r.newer.Plan.IsRekey() {
		terms.KCV = r.newerKCV
	}
	notes = append(notes, fmt.Sprintf("shares were dealt anew %s: epoch %d, which this node has seen proven, is in force", since, r.newer.Plan.Epoch))
	if backups, _ := view.ProvenSharing(); backups.KCV != r.newerKCV {
		notes = append(notes, fmt.Sprintf("the DKEK was replaced %s, and that stays: %v is in force, and the keys must be rewrapped again "+
			"(nodectl dkek rekey). Until then, devices that have the new DKEK serve only the keys that they hold", since, r.newerKCV))
		former := &backups.Plan
		if r.former != nil {
			former = &r.former.Plan
		}
		notes = append(notes, formerHoldersWarning(view, former, lost, laterBackupAdvice)...)
	}
	sharing, err = fsm.EncodeSharings(r.newer, r.former)
	return sharing, notes, err
}

const laterBackupAdvice = "Take a backup from after the rewrap"

// formerHoldersWarning warns if too few holders of the former DKEK go on for a rewrap.
func formerHoldersWarning(view *fsm.View, former *dkek.Plan, lost []dkek.NodeID, advice string) []string {
	staying := survey.Shares(view, former).Without(lost...)
	left := len(staying.Holders(safety.Good))
	if left >= former.Threshold {
		return nil
	}
	for _, s := range staying.Shares {
		if s.State == safety.Damaged {
			advice += ". The share of " + s.Name + " is recorded as damaged, and is not counted even if it was repaired since"
		}
	}
	return []string{fmt.Sprintf("WARNING: %s on with a share of the former DKEK, and a rewrap takes %d: the keys would live only in "+
		"the devices that hold them. %s", words.Count(left, "holder goes", "holders go"), former.Threshold, advice)}
}

// loadLocalShares unseals every share that is here.
func loadLocalShares(n *local.Node) (*share.Store, *sharingSelection, error) {
	box, err := n.DeriveBox(dkek.SealPurpose)
	if err != nil {
		return nil, nil, err
	}
	store := &share.Store{Node: n, Box: box, CheckRequests: make(chan struct{}, 1)}
	if err := store.Check(); err != nil {
		return nil, nil, err
	}
	if _, err := store.LoadReported(); err != nil {
		return nil, nil, err
	}
	r := &sharingSelection{held: store.Held(), reported: store.Reported}
	for name := range r.held {
		r.highestEpoch = max(r.highestEpoch, name.Epoch)
	}
	for name := range r.reported {
		r.highestEpoch = max(r.highestEpoch, name.Epoch)
	}
	names, err := store.ListNames(share.ProofDir)
	for _, name := range names {
		r.highestEpoch = max(r.highestEpoch, name.Epoch)
	}
	return store, r, err
}

// checkOwnShare finds this node's share of the sharing that goes on. If the share cannot be read or is
// missing, there is one holder less. It is an error if this node has shares of other sharings
// only: then it has erased its share of this one, and the other holders may have done so too.
func (r *sharingSelection) checkOwnShare(self dkek.NodeID, hash dkek.Hash) error {
	if r.currentPlan.HolderIndex(self) < 0 {
		return nil
	}
	name := share.NameOf(r.currentPlan)
	held, here := r.held[name]
	switch {
	case here && held.Err != nil:
		r.ownShareErr = held.Err
	case here && held.Sharing.Hash() != hash:
		return fmt.Errorf("this node's share %s is of another sharing than the backup's", name)
	case !here && len(r.held) > 0:
		return fmt.Errorf("this node has shares, and none of sharing %s: "+
			"shares were dealt anew after the backup was made, and this node has no good proof of it: make the plan at another holder", name)
	case !here:
		r.ownShareErr = fmt.Errorf("share %s is not here", name)
	}
	return nil
}

// uncertainSharingNotes notes the later sharings of which this node cannot know whether they came into
// force. A sharing needs a report of every holder for that. So one that this node has a share
// of, and has not reported on, did not come into force.
func (r *sharingSelection) uncertainSharingNotes(view *fsm.View, self dkek.NodeID) (notes []string) {
	if r.currentPlan == nil {
		return nil
	}
	for _, name := range slices.SortedFunc(maps.Keys(r.reported), share.Name.Compare) {
		sharing := r.held[name].Sharing
		row, known := view.Sharing(name.Epoch, name.Attempt)
		if name.Epoch <= r.currentPlan.Epoch || known && row.Status == fsm.SharingDropped && (sharing == nil || sharing.Hash() == row.Hash) {
			continue
		}
		others := "the other members"
		if sharing != nil {
			var names []string
			for _, h := range sharing.Plan.Holders {
				if h.Node != self {
					names = append(names, local.MemberName(view, h.Node))
				}
			}
			slices.Sort(names)
			others = fmt.Sprintf("the other holders of epoch %d (%s)", name.Epoch, strings.Join(names, ", "))
		}
		notes = append(notes, fmt.Sprintf("%s has reported on shares of epoch %d, and cannot know whether they came into force: if they did, others have "+
			"erased those of epoch %d, with which this plan goes on. Make a plan at %s too, and take one that says that epoch %d is in force, if any does",
			local.MemberName(view, self), name.Epoch, r.currentPlan.Epoch, others, name.Epoch))
	}
	return notes
}

// checkTerms refuses a plan that was made at a node that knows less about the shares than this one.
func (r *sharingSelection) checkTerms(terms *fsm.RestoreTerms) error {
	switch {
	case r.highestEpoch > terms.Epoch:
		return fmt.Errorf("this node has seen epoch %d, and the plan knows of epoch %d: make the plan at this node", r.highestEpoch, terms.Epoch)
	case r.newer != nil && (terms.Sharing == nil || *terms.Sharing != r.newer.Hash()):
		return fmt.Errorf("epoch %d came into force here after the backup was made, and the plan goes on with another sharing: make the plan at this node",
			r.newer.Plan.Epoch)
	}
	return nil
}
