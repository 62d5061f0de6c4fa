package device

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Commit stores the saved statement of a new version in the cluster. If that fails, the reconciler does it later.
func (a *Attestations) Commit(ctx context.Context, v *fsm.Version) {
	if a.settle(ctx, v) != nil {
		a.touch(touched{refs: map[fsm.VersionRef]bool{v.Ref(): true}})
	}
}

// touch has commitDue compare these versions with the files.
func (a *Attestations) touch(t touched) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.files) == 0 {
		return
	}
	a.due.all = a.due.all || t.all
	for ref := range t.refs {
		a.due.add(ref)
	}
	wake(a.wakes)
}

// attestationBasis returns what decides for many versions at once whether a state takes their statements.
func attestationBasis(view *fsm.View) string {
	basis := fmt.Sprint(view.Incarnation(), view.CommandVersion() >= fsm.MinCommandVersion(fsm.KindKeyAttest))
	for m := range view.Members() {
		if m.Device != nil {
			basis += fmt.Sprint(" ", m.ID, m.Device.Serial)
		}
	}
	return basis
}

// commitDue is the part of the reconciler that commits saved statements.
func (a *Attestations) commitDue(ctx context.Context) (time.Duration, error) {
	if !a.loaded {
		if err := a.load(); err != nil {
			return 0, err
		}
		a.loaded = true
	}
	var unread error // it does not delay the statements that are saved
	if h := a.device.Health(); h != nil && h.Err == nil {
		unread = a.rescue(ctx, h.Info.Serial)
	}
	a.mu.Lock()
	due, none := a.due, len(a.files) == 0
	a.due = touched{}
	a.mu.Unlock()
	if none {
		return 0, unread
	}
	view := a.node.View()
	versions, basis := versionsIn(view, maps.Keys(due.refs)), attestationBasis(view)
	if due.all || basis != a.basis {
		versions = view.AllVersions(fsm.VersionRef{})
	}
	for v := range versions {
		if a.has(v.Material.Public) {
			a.pending[v.Ref()] = true
		}
	}
	a.basis = basis
	settleErr := a.settlePending(ctx, view)
	return 0, cmp.Or(settleErr, unread)
}

// settlePending leaves those versions pending that it cannot settle. It goes on after an unreadable file, but stops
// at a failed commit, because each further one could wait as long.
func (a *Attestations) settlePending(ctx context.Context, view *fsm.View) (failure error) {
	unreadable := map[fsm.VersionRef]bool{}
	for v := range versionsIn(view, maps.Keys(a.pending)) {
		switch err := a.settle(ctx, v); {
		case errors.Is(err, errUnreadable):
			unreadable[v.Ref()], failure = true, err
		case err != nil:
			return err
		default:
			delete(a.pending, v.Ref())
		}
	}
	a.pending = unreadable
	return failure
}

// settle commits the saved statement of a version if the state takes it, or removes that of a destroyed version.
func (a *Attestations) settle(ctx context.Context, v *fsm.Version) error {
	public, own := v.Material.Public, v.Material.Maker == a.node.ID()
	if !a.has(public) {
		return nil
	}
	if !v.State.Live() {
		if own || v.Imported != nil { // another member can create, and then destroy, a version with any public key
			a.Forget(public)
		}
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	if err := a.committing.Take(ctx); err != nil {
		return err
	}
	defer a.committing.Give()
	view := a.node.View()
	if !view.TakesAttestation(v, a.node.ID()) {
		return nil
	}
	statement, err := a.read(public)
	if statement == nil || (!own || v.Imported != nil) && isOfAnotherCard(statement) {
		return err
	}
	body := fsm.NewKeyAttest(v, *statement)
	if refusal := body.Validate(); refusal != nil {
		a.warn(statementName(public), refusal)
	} else if !body.IsStoredIn(view) {
		_, err = a.node.ProposeAsSelf(ctx, body)
	}
	return err
}

// isOfAnotherCard reports whether a statement names another signer than its chain. Other programs copy a key's
// statement into every card that they unwrap the key in.
func isOfAnotherCard(a *hsm.Attestation) bool {
	_, err := cvc.CheckStatement(a.Statement, a.Chain)
	return errors.Is(err, cvc.ErrNotAttested)
}
