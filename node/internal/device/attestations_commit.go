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
func (a *AttestationStore) Commit(ctx context.Context, v *fsm.Version) {
	if a.commitOrRemove(ctx, v) != nil {
		a.touch(touchedSet{refs: map[fsm.VersionRef]bool{v.Ref(): true}})
	}
}

// touch has reconcile compare these versions with the files.
func (a *AttestationStore) touch(t touchedSet) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.files) == 0 {
		return
	}
	a.touched.all = a.touched.all || t.all
	for ref := range t.refs {
		a.touched.add(ref)
	}
	wakeTask(a.wakeCh)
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

// reconcile is the part of the reconciler that commits saved statements.
func (a *AttestationStore) reconcile(ctx context.Context) (time.Duration, error) {
	if !a.loaded {
		if err := a.loadDir(); err != nil {
			return 0, err
		}
		a.loaded = true
	}
	var unread error // it does not delay the statements that are saved
	if h := a.device.Health(); h != nil && h.Err == nil {
		unread = a.saveFromCard(ctx, h.Info.Serial)
	}
	a.mu.Lock()
	due, none := a.touched, len(a.files) == 0
	a.touched = touchedSet{}
	a.mu.Unlock()
	if none {
		return 0, unread
	}
	view := a.node.View()
	versions, basis := lookupVersionSeq(view, maps.Keys(due.refs)), attestationBasis(view)
	if due.all || basis != a.basis {
		versions = view.AllVersions(fsm.VersionRef{})
	}
	for v := range versions {
		if a.hasStatement(v.Material.Public) {
			a.pending[v.Ref()] = true
		}
	}
	a.basis = basis
	settleErr := a.processPending(ctx, view)
	return 0, cmp.Or(settleErr, unread)
}

// processPending leaves those versions pending that it cannot settle. It goes on after an unreadable file, but stops
// at a failed commit, because each further one could wait as long.
func (a *AttestationStore) processPending(ctx context.Context, view *fsm.View) (failure error) {
	unreadable := map[fsm.VersionRef]bool{}
	for v := range lookupVersionSeq(view, maps.Keys(a.pending)) {
		switch err := a.commitOrRemove(ctx, v); {
		case errors.Is(err, errStatementUnreadable):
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

// commitOrRemove commits the saved statement of a version if the state takes it, or removes that of a destroyed version.
func (a *AttestationStore) commitOrRemove(ctx context.Context, v *fsm.Version) error {
	public, own := v.Material.Public, v.Material.Maker == a.node.ID()
	if !a.hasStatement(public) {
		return nil
	}
	if !v.State.Live() {
		if own || v.Imported != nil { // another member can create, and then destroy, a version with any public key
			a.Remove(public)
		}
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	if err := a.commitLock.Take(ctx); err != nil {
		return err
	}
	defer a.commitLock.Give()
	view := a.node.View()
	if !view.TakesAttestation(v, a.node.ID()) {
		return nil
	}
	statement, err := a.readStatement(public)
	if statement == nil || (!own || v.Imported != nil) && isSignedByAnotherCard(statement) {
		return err
	}
	body := fsm.NewKeyAttest(v, *statement)
	if refusal := body.Validate(); refusal != nil {
		a.warnUnusableFile(statementFileName(public), refusal)
	} else if !body.IsStoredIn(view) {
		_, err = a.node.ProposeAsSelf(ctx, body)
	}
	return err
}

// isSignedByAnotherCard reports whether a statement names another signer than its chain. Other programs copy a key's
// statement into every card that they unwrap the key in.
func isSignedByAnotherCard(a *hsm.Attestation) bool {
	_, err := cvc.CheckStatement(a.Statement, a.Chain)
	return errors.Is(err, cvc.ErrNotAttested)
}
