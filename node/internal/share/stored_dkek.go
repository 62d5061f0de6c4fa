package share

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A node with hardware can still store a sole share, which is the DKEK itself, if an earlier release wrote the share or
// if the node had a software device at the time. This file erases such a share, in two steps. Operators first supply
// each DKEK from its escrow, which shows that the escrow works. The next change of the seal secret then replaces the
// shares by their remainders. The new secret has thus never sealed the DKEK.

func (h HeldShare) isStoredSoleShare() bool { return h.SoleKCV != (dkek.KCV{}) && !h.Withheld }

// SharingsInUse returns the current sharing and, during a rekey, the last sharing of the former DKEK.
func SharingsInUse(view *fsm.View) (rows []*fsm.SharingRow) {
	if current, ok := view.ProvenSharing(); ok {
		rows = append(rows, current)
	}
	if former, ok := view.FormerSharing(); ok {
		rows = append(rows, former)
	}
	return rows
}

// SoleShare reports whether this node, if it has hardware, stores or withholds a sole share of a DKEK in use.
func (s *Store) SoleShare(view *fsm.View) api.SoleShare {
	state := api.SoleShareNone
	for _, row := range SharingsInUse(view) {
		if row.Plan.Threshold > 1 || !s.DiskMustLackDKEK() {
			continue
		}
		if held := s.Held()[NameOf(&row.Plan)]; held.isStoredSoleShare() {
			return api.SoleShareStored
		} else if held.Withheld {
			state = api.SoleShareWithheld
		}
	}
	return state
}

// UnverifiedDKEKs returns the stored DKEKs that operators must supply before [Store.Reseal] erases them.
func (s *Store) UnverifiedDKEKs(view *fsm.View) []dkek.KCV {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.unverifiedDKEKsLocked(view)
}

func (s *Store) unverifiedDKEKsLocked(view *fsm.View) (kcvs []dkek.KCV) {
	if view.CommandVersion() < WithholdSince {
		return nil
	}
	for _, row := range SharingsInUse(view) {
		if held := s.held[NameOf(&row.Plan)]; held.isStoredSoleShare() && s.DiskMustLackDKEK() {
			kcvs = append(kcvs, held.SoleKCV)
		}
	}
	return slices.DeleteFunc(kcvs, func(kcv dkek.KCV) bool { return s.verifiedEscrows[kcv] })
}

// eraseStoredDKEKsLocked replaces the sole shares by their remainders, provided that the escrow of every DKEK in use
// has been verified.
func (s *Store) eraseStoredDKEKsLocked() error {
	if len(s.verifiedEscrows) == 0 || len(s.unverifiedDKEKsLocked(s.Node.View())) > 0 {
		return nil
	}
	for name, held := range s.held {
		if !held.isStoredSoleShare() || !s.verifiedEscrows[held.SoleKCV] {
			continue
		}
		if err := s.replaceByRemainderLocked(name); err != nil {
			return err
		}
	}
	return nil
}

func (s *Store) replaceByRemainderLocked(name Name) error {
	share, sharing, err := s.unsealLocked(name)
	if err != nil {
		return err
	}
	defer share.Wipe()
	key, remainder, err := share.Split(sharing)
	if err != nil {
		return err
	}
	key.Wipe()
	defer remainder.Wipe()
	return s.writeRemainderLocked(name, remainder)
}
