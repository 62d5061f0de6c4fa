package share

import (
	"context"
	"errors"
	"fmt"
)

// Verify reads and verifies the share files. If their condition has changed since the last [Store.Check], it repeats
// that check, and publishes the share's health before it returns. Otherwise it writes, logs and proposes nothing.
//
// changed reports whether the condition had changed. err describes a loss that the replicated state does not show,
// for example because there is no quorum. The status derives its warnings about all other losses from that state.
func (s *Store) Verify(ctx context.Context) (changed bool, err error) {
	if changed, err = s.filesDifferFromHeld(); err != nil {
		return false, err
	}
	if changed {
		if err := s.Check(); err != nil {
			return true, err
		}
		if err := s.proposeHealth(ctx, s.Node.View(), false /* justChecked */); err == nil {
			return true, nil
		}
		s.RequestCheck() // maintenance retries until the health is published
	}
	return changed, s.unpublishedLoss()
}

// filesDifferFromHeld reports whether a share file has appeared, disappeared, or become usable or unusable.
func (s *Store) filesDifferFromHeld() (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	names, err := s.ListNames(shareDir)
	if err != nil {
		return false, err
	}
	for _, name := range names {
		now := s.inspectLocked(name)
		held, found := s.held[name]
		if !found || (now.Err == nil) != (held.Err == nil) {
			return true, nil
		}
		if now.Err == nil && now.Sharing.Hash() != held.Sharing.Hash() {
			return true, nil
		}
	}
	return len(names) != len(s.held), nil
}

// unpublishedLoss returns an error if this node's current share is unusable, but is published as healthy.
func (s *Store) unpublishedLoss() error {
	held, view := s.Held(), s.Node.View()
	self, isMember := view.Member(s.Node.ID())
	row, hasDKEK := view.ProvenSharing()
	if !isMember || !hasDKEK || !s.isHolder(&row.Plan) {
		return nil
	}
	name := NameOf(&row.Plan)
	if self.Share == nil || !self.Share.OK || (Name{self.Share.Epoch, self.Share.Attempt}) != name {
		return nil
	}
	for other := range held {
		if other.Compare(name) > 0 {
			return nil // while the log is replayed, view can show a sharing whose share was rightly erased
		}
	}
	share, found := held[name]
	if !found {
		return errors.New("its DKEK share is missing")
	}
	if share.Err != nil {
		return fmt.Errorf("its DKEK share is unusable: %w", share.Err)
	}
	return nil
}
