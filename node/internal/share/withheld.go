package share

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// With a threshold of 1, a share is the DKEK. If a node with hardware stored such a sole share, its disk and seal
// secret would yield every key without the device. The node therefore withholds the DKEK from its disk, and stores only
// a [dkek.Remainder]. It holds the DKEK in locked memory in two cases:
//
//   - An approved ceremony needs the share, and operators have supplied the DKEK from their escrow files.
//   - The DKEK is new, and has no escrow yet. No key is created in that time, because a restart would lose the DKEK.

// WithholdSince is the first command version at which a node may store a remainder, which earlier releases cannot read.
const WithholdSince = 15

// ErrWithheld indicates that a share is unavailable until operators supply its DKEK.
var ErrWithheld = &fsm.Error{Code: fsm.WrongState,
	Message: "the node does not store the DKEK, and is waiting for it to be supplied from the escrow"}

// mustWithholdLocked reports whether this node may store only the remainder of its share in plan. A node that already
// stores a sole share continues to do so, because nobody has shown that its escrow works: see [Store.Supply].
func (s *Store) mustWithholdLocked(plan *dkek.Plan) bool {
	if plan.Threshold > 1 || !s.isHolder(plan) {
		return false
	}
	for _, held := range s.held {
		if held.isStoredSoleShare() {
			return false
		}
	}
	return s.Node.View().CommandVersion() >= WithholdSince && s.DiskMustLackDKEK()
}

// beginsWithholdingLocked reports whether req replaces ordinary shares by one that this node must withhold. The escrow
// then becomes the only copy of the DKEK, so operators must first supply the DKEK to show that the escrow works.
func (s *Store) beginsWithholdingLocked(req *fsm.CeremonyRequest) bool {
	isFromShares := req.Kind == fsm.CeremonyReshare && len(req.Files) == 0
	return isFromShares && s.mustWithholdLocked(req.Plan) && !s.held[nameOfRef(req.Source)].Withheld
}

func nameOfRef(ref fsm.SharingRef) Name { return Name{ref.Epoch, ref.Attempt} }

// CheckCanWithhold returns an [approval.AbortError] if the reshare req would erase the last means of recovering a DKEK
// that has no escrow: either ordinary shares, or a fallback.
func (s *Store) CheckCanWithhold(view *fsm.View, req *fsm.CeremonyRequest) error {
	if req.Kind != fsm.CeremonyReshare || len(req.Files) > 0 {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	erasesFallback := s.held[nameOfRef(req.Source)].hasFallback && s.mustWithholdLocked(req.Plan)
	if (erasesFallback || s.beginsWithholdingLocked(req)) && !s.HasEscrow(view) {
		return &approval.AbortError{Detail: "with a threshold of 1, " + s.Node.Name() +
			" stores no share, so the DKEK needs an escrow: first run nodectl dkek escrow"}
	}
	return nil
}

// saveRemainderLocked writes the remainder of a sole share, and holds its DKEK in memory.
func (s *Store) saveRemainderLocked(sharing *dkek.Sharing, share *dkek.Share) error {
	key, remainder, err := share.Split(sharing)
	if err != nil {
		return err
	}
	defer key.Wipe()
	defer remainder.Wipe()
	if sharing.Plan.IsRekey() {
		former := s.dkeks[sharing.Plan.Former.KCV]
		if former == nil {
			return ErrWithheld
		}
		remainder.SetFallback(key, former)
	}
	if err := s.writeRemainderLocked(NameOf(&sharing.Plan), remainder); err != nil {
		return err
	}
	s.holdLocked(key)
	return nil
}

func (s *Store) writeRemainderLocked(name Name, remainder *dkek.Remainder) error {
	content, err := remainder.SealAtRest(s.Box)
	if err != nil {
		return err
	}
	return s.writeLocked(name, content)
}

// holdLocked retains a copy of a DKEK, until [Store.wipeUnneededDKEKs] finds that nothing needs it.
func (s *Store) holdLocked(key *dkek.Secret) {
	if kcv := dkek.KCVOf(key); s.dkeks[kcv] == nil {
		s.dkeks[kcv] = key.Clone()
	}
}

// completeLocked returns the share whose remainder is in file, or [ErrWithheld]. The caller must wipe the share.
func (s *Store) completeLocked(file *dkek.ShareFile) (*dkek.Share, error) {
	remainder, err := openWithEither(s, file.OpenRemainder)
	if err != nil {
		return nil, err
	}
	defer remainder.Wipe()
	key := s.dkeks[file.WithheldKCV]
	if key == nil {
		return nil, ErrWithheld
	}
	return remainder.Complete(key)
}

// sharingsUsedBy returns the sharings whose shares the ceremony req uses.
func sharingsUsedBy(req *fsm.CeremonyRequest) []fsm.SharingRef {
	switch {
	case !safety.UsesDKEK(req.Kind):
		return nil
	case req.Rewrap != nil:
		return []fsm.SharingRef{req.Source, req.Rewrap.Former}
	}
	return []fsm.SharingRef{req.Source}
}

// MissingDKEKs returns the DKEKs that operators must supply before this node can do its part in the ceremony req.
func (s *Store) MissingDKEKs(view *fsm.View, req *fsm.CeremonyRequest) (missing []dkek.KCV) {
	if len(req.Files) > 0 {
		return nil // the DKEK comes from the files
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.beginsWithholdingLocked(req) && s.dkeks[req.Source.KCV] == nil {
		return []dkek.KCV{req.Source.KCV}
	}
	for _, ref := range sharingsUsedBy(req) {
		held := s.held[nameOfRef(ref)]
		switch {
		case !held.Withheld || s.dkeks[held.SoleKCV] != nil:
		case held.hasFallback && s.mayUseFallback(view, held.SoleKCV):
			missing = append(missing, held.Sharing.Plan.Former.KCV)
		default:
			missing = append(missing, held.SoleKCV)
		}
	}
	return slices.Compact(missing)
}

// mayUseFallback reports whether the former DKEK may yield the new DKEK kcv: until that has an escrow, or for making
// another escrow in place of one that does not work. Every other ceremony thus requires a working escrow of its own.
func (s *Store) mayUseFallback(view *fsm.View, kcv dkek.KCV) bool {
	isEscrow := func(req *fsm.CeremonyRequest) bool { return req.Kind == fsm.CeremonyEscrow }
	return !s.isEscrowed(view, kcv) || slices.ContainsFunc(ApprovedRequests(view, s.Node.Now().UnixMilli()), isEscrow)
}

// isEscrowed reports whether operators can be expected to supply a DKEK.
func (s *Store) isEscrowed(view *fsm.View, kcv dkek.KCV) bool {
	current, ok := view.ProvenSharing()
	return view.IsFormer(kcv) || (ok && current.KCV == kcv && s.HasEscrow(view))
}

// CheckDKEKIsDurable returns an error if a restart could lose the current DKEK, so that no key may be wrapped under it.
func (s *Store) CheckDKEKIsDurable(view *fsm.View) error {
	current, ok := view.ProvenSharing()
	if !ok || current.Plan.Threshold > 1 || !s.Held()[NameOf(&current.Plan)].Withheld || s.HasEscrow(view) {
		return nil
	}
	return cause.DKEKOnlyInMemory.Wrap(local.WrongState(
		"cannot add a key until the DKEK has an escrow, because %s does not store the DKEK", s.Node.Name()))
}

// Supply accepts a DKEK that was assembled from escrow files. The caller must wipe key.
//
// The node holds the DKEK for as long as approved ceremonies need it. If it still stores the DKEK on its disk, it
// records that the escrow works, so that [Store.Reseal] can erase the DKEK.
func (s *Store) Supply(key *dkek.Secret) error {
	defer s.RequestCheck() // maintenance wipes the DKEK unless a ceremony needs it
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdLocked(key)
	for name, held := range s.held {
		if held.isStoredSoleShare() && held.SoleKCV == dkek.KCVOf(key) {
			s.verifiedEscrows[held.SoleKCV] = true
		}
		if !held.hasFallback {
			continue
		}
		if err := s.supplyToFallbackLocked(name, key); err != nil {
			return err
		}
	}
	return nil
}

// supplyToFallbackLocked implements [Store.Supply] for a remainder that has a fallback.
func (s *Store) supplyToFallbackLocked(name Name, key *dkek.Secret) error {
	file, err := s.readFileLocked(name)
	if err != nil {
		return err
	}
	remainder, err := openWithEither(s, file.OpenRemainder)
	if err != nil {
		return err
	}
	defer remainder.Wipe()

	switch dkek.KCVOf(key) {
	case file.WithheldKCV: // the new escrow works, so the former DKEK must stop yielding the new one
		remainder.DropFallback()
		return s.writeRemainderLocked(name, remainder)
	case file.Sharing.Plan.Former.KCV:
		if !s.mayUseFallback(s.Node.View(), file.WithheldKCV) {
			return nil
		}
		current, err := remainder.OpenFallback(key)
		if err != nil {
			return err
		}
		defer current.Wipe()
		s.holdLocked(current)
	}
	return nil
}

// wipeUnneededDKEKs wipes each DKEK in memory that has an escrow and that no approved ceremony needs. It reports
// whether any DKEK is left.
func (s *Store) wipeUnneededDKEKs() (holdsDKEK bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.dkeks) == 0 {
		return false
	}
	view := s.Node.View() // under the lock, so that it is at least as new as the state that caused a DKEK to be held
	needed := map[dkek.KCV]bool{}
	for _, req := range ApprovedRequests(view, s.Node.Now().UnixMilli()) {
		for _, ref := range sharingsUsedBy(req) {
			needed[ref.KCV] = true
		}
	}
	for _, held := range s.held {
		if held.Withheld && !s.isEscrowed(view, held.SoleKCV) {
			needed[held.SoleKCV] = true
		}
	}
	for kcv, key := range s.dkeks {
		if !needed[kcv] {
			key.Wipe()
			delete(s.dkeks, kcv)
		}
	}
	return len(s.dkeks) > 0
}

func (s *Store) wipeAllDKEKs() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range s.dkeks {
		key.Wipe()
	}
	clear(s.dkeks)
}

// ApprovedRequests returns the requests of the open and approved ceremonies that have not expired by nowMillis.
func ApprovedRequests(view *fsm.View, nowMillis int64) (requests []*fsm.CeremonyRequest) {
	for row := range view.OpenCeremonies() {
		if row.Approved == 0 || row.Expires < nowMillis || !safety.UsesDKEK(row.Kind) {
			continue
		}
		if req, err := fsm.ParseCeremonyRequest(row.Open); err == nil {
			requests = append(requests, req)
		}
	}
	return requests
}
