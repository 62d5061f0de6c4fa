package share

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// shareEvery is how often shares are unsealed and checked, in addition to every start.
	shareEvery = 24 * time.Hour
	// shareRetry is the time until a failure is tried again.
	shareRetry = 30 * time.Second
)

// Start begins to look after the shares: it checks what was proven and writes it down, erases
// shares that are not needed any more, and reports the condition of this node's share. It watches
// the members' table too. While the log is still being replayed after a start, that table may
// have an older report than the last one, and what seems to be reported is wrong a moment later.
func (s *Shares) Start(m *local.Membership) {
	changed := m.State.Watch(fsm.TableSharings, fsm.TableCeremonies, fsm.TableCluster, fsm.TableMembers)
	s.Node.Run(func(ctx context.Context) { s.reconcile(ctx, changed) })
}

func (s *Shares) reconcile(ctx context.Context, changed <-chan struct{}) {
	daily, retry := time.NewTicker(shareEvery), time.NewTimer(wait.AtOnce)
	defer daily.Stop()
	defer retry.Stop()
	for {
		look := false
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-retry.C:
		case <-s.Wake:
			look = true
		case <-daily.C:
			look = true
		}
		var errs []error
		if look {
			errs = append(errs, s.Check())
		}
		view := s.Node.View()
		errs = append(errs, s.Clear(ctx, view), s.report(ctx, view, look))
		if err := errors.Join(errs...); err != nil && ctx.Err() == nil {
			s.Node.Logger().Warn("shares: not in order yet", "reason", err)
			retry.Reset(shareRetry)
		}
	}
}

// Clear erases the shares that nobody will need again, and tells the cluster. To erase a share
// that was in force, it does not rely on the log: this node must have checked the proof of a
// later sharing itself.
func (s *Shares) Clear(ctx context.Context, view *fsm.View) error {
	var errs []error
	if err := s.Node.Reach(ctx, "looking for proofs"); err != nil {
		return err
	}
	proof := s.proven(view)
	for name, held := range s.Shares() {
		row, known := view.Sharing(name.Epoch, name.Attempt)
		_, wasInForce := s.readProof(name)
		switch {
		case known && row.Status == fsm.SharingDropped && wasInForce != nil && (held.Err != nil || row.Hash == held.Sharing.Hash()) && !s.hasReported(name):
			errs = append(errs, s.drop(name)) // it never came into force
		case proof.err == nil && name.Epoch < proof.name.Epoch && s.replaces(proof, name, held) && s.safe(proof):
			if err := s.Node.Reach(ctx, "proof written"); err != nil {
				return err
			}
			errs = append(errs, s.erase(name))
		case proof.err != nil && known && row.Status == fsm.SharingSuperseded:
			errs = append(errs, fmt.Errorf("node: share %s stays: the sharing that followed is not proven to this node: %w", name, proof.err))
		case proof.err == nil && known && row.Status == fsm.SharingSuperseded && s.missedRetire(proof, row):
			errs = append(errs, fmt.Errorf("node: share %s stays: this node has not checked the retire of its DKEK: nodectl dkek reshare --retire", name))
		}
	}
	return errors.Join(append(errs, s.tellErased(ctx, view))...)
}

// safe reports whether this node has its share of a later sharing, or is no holder of it. It
// reads the share again, and does not rely on the last check.
func (s *Shares) safe(p provenSharing) bool {
	if p.sharing.Plan.HolderIndex(s.Node.ID()) < 0 {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	bundle, sharing, err := s.open(p.name)
	if err != nil {
		s.held[p.name] = HeldShare{Err: err}
		return false
	}
	bundle.Wipe()
	return sharing.Hash() == p.sharing.Hash()
}

// tellErased commits what this node erased, until the cluster knows.
func (s *Shares) tellErased(ctx context.Context, view *fsm.View) error {
	held := s.Shares()
	for row := range view.Sharings() {
		name := NameOf(&row.Plan)
		_, here := held[name]
		over := row.Status == fsm.SharingSuperseded || row.Status == fsm.SharingDropped && slices.Contains(row.Acked, s.Node.ID())
		if here || !over || row.Plan.HolderIndex(s.Node.ID()) < 0 || slices.Contains(row.Erased, s.Node.ID()) {
			continue
		}
		if err := s.Node.Reach(ctx, "share erased"); err != nil {
			return err
		}
		if _, err := s.Node.Do(ctx, &fsm.OldShareErased{Node: s.Node.ID(), Epoch: name.Epoch, Attempt: name.Attempt}); err != nil {
			return err
		}
	}
	return nil
}

// report commits the condition of this node's share if it has changed or was checked again. What
// to do about a bad share depends on the other shares, so status says it.
func (s *Shares) report(ctx context.Context, view *fsm.View, again bool) error {
	row, ok := view.Proven()
	self, member := view.Member(s.Node.ID())
	if !ok || !member || row.Plan.HolderIndex(s.Node.ID()) < 0 {
		return nil
	}
	health := &fsm.ShareHealth{Epoch: row.Plan.Epoch, Attempt: row.Plan.Attempt, Index: view.Index()}
	held, here := s.Shares()[NameOf(&row.Plan)]
	switch {
	case !here:
		health.Text = "the share is missing"
	case held.Err != nil:
		health.Text = text.Clip(held.Err.Error(), fsm.MaxText)
	case held.Sharing.Hash() != row.Hash:
		health.Text = "the share is of another sharing"
	default:
		health.OK = true
	}
	if old := self.Share; !again && old != nil && old.Epoch == health.Epoch && old.Attempt == health.Attempt && old.OK == health.OK && old.Text == health.Text {
		return nil
	}
	_, err := s.Node.Do(ctx, &fsm.MemberReport{Node: s.Node.ID(), ReadsTo: s.Node.ReadsTo(), Share: health})
	return err
}
