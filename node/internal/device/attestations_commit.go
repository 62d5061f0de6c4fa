package device

import (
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

// An attestation is a statement, signed by a card, that a key was generated in that card. The
// [AttestationStore] saves each statement to a file. This file commits the saved statements to the
// replicated state: immediately after a key is created, and otherwise in a background task. That task
// covers failed proposals, clusters that accept attestations only after an upgrade, and statements
// that a restore has removed from the state.
//
// The background task does not visit every key version in each run. A version that has changed, or whose
// commit has failed, is marked as "touched". The task moves each touched version that has a statement file
// to its "pending" set, where the version stays until it has been processed without an error.

// Commit commits the saved statement of a new version, if there is one. If that fails, the background
// task retries it.
func (a *AttestationStore) Commit(ctx context.Context, v *fsm.Version) {
	if err := a.commitOrRemove(ctx, v); err != nil {
		a.touch(touchedSet{refs: map[fsm.VersionRef]bool{v.Ref(): true}})
	}
}

// touch marks the given versions as touched, and wakes the background task. It does nothing if the
// store has no statements.
func (a *AttestationStore) touch(versions touchedSet) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.files) == 0 {
		return
	}
	a.touched.all = a.touched.all || versions.all
	for ref := range versions.refs {
		a.touched.add(ref)
	}
	wakeTask(a.wakeCh)
}

// acceptanceSummary summarises the parts of view that affect, for many versions at once, whether the
// cluster accepts a statement: the incarnation, whether old data has been upgraded, and which member
// has which device. The result is only compared for equality. If it changes, all versions are examined.
func acceptanceSummary(view *fsm.View) string {
	summary := fmt.Sprint(view.Incarnation(), view.CommandVersion() >= fsm.MinLiveVersion)
	for member := range view.Members() {
		if member.Device != nil {
			summary += fmt.Sprint(" ", member.ID, member.Device.Serial)
		}
	}
	return summary
}

// reconcile is the store's background task, which the [Reconciler] runs. It saves the statements that
// exist only in the card, commits those that the cluster is missing, and removes those of destroyed
// versions. It returns a zero duration, which selects the default interval until the next run.
func (a *AttestationStore) reconcile(ctx context.Context) (time.Duration, error) {
	if !a.dirLoaded {
		if err := a.loadDir(); err != nil {
			return 0, err
		}
		a.dirLoaded = true
	}

	// A failure here must not hold up the statements that are already saved, so it is returned last.
	var saveErr error
	if health := a.device.Health(); health != nil && health.Err == nil {
		saveErr = a.saveFromCard(ctx, health.Info.Serial)
	}

	a.mu.Lock()
	touched := a.touched
	a.touched = touchedSet{}
	isEmpty := len(a.files) == 0
	a.mu.Unlock()
	if isEmpty {
		return 0, saveErr
	}

	view := a.node.View()
	a.addPending(view, touched)
	if err := a.processPending(ctx, view); err != nil {
		return 0, err
	}
	return 0, saveErr
}

// addPending adds the touched versions that have a statement file to a.pending. If the result of
// [acceptanceSummary] has changed since the previous call, all versions count as touched.
func (a *AttestationStore) addPending(view *fsm.View, touched touchedSet) {
	versions := lookupVersionSeq(view, maps.Keys(touched.refs))
	summary := acceptanceSummary(view)
	if touched.all || summary != a.lastAcceptanceSummary {
		versions = view.AllVersions(fsm.VersionRef{} /* from the start */)
	}
	for v := range versions {
		if a.hasStatement(v.Material.Public) {
			a.pending[v.Ref()] = true
		}
	}
	a.lastAcceptanceSummary = summary
}

// processPending calls commitOrRemove for the pending versions. Those that fail remain pending.
//
// It continues after an unreadable file. It stops at any other error, such as a failed proposal,
// because each further proposal could take just as long to fail.
func (a *AttestationStore) processPending(ctx context.Context, view *fsm.View) (readErr error) {
	unreadable := map[fsm.VersionRef]bool{}
	for v := range lookupVersionSeq(view, maps.Keys(a.pending)) {
		err := a.commitOrRemove(ctx, v)
		switch {
		case errors.Is(err, errStatementUnreadable):
			unreadable[v.Ref()] = true
			readErr = err
		case err != nil:
			return err
		default:
			delete(a.pending, v.Ref())
		}
	}
	// Only the unreadable versions remain pending. Replacing the map also drops the versions that no
	// longer exist, which the loop has skipped.
	a.pending = unreadable
	return readErr
}

// commitOrRemove commits the saved statement of a live (not destroyed) version. It removes the
// statement of a destroyed version, provided that this node generated the version or that the version
// was imported.
//
// It returns nil if there is nothing to do, for example because there is no usable statement, the
// cluster already has it, or the cluster would not accept it from this node.
func (a *AttestationStore) commitOrRemove(ctx context.Context, v *fsm.Version) error {
	public := v.Material.Public
	createdHere := v.Material.Maker == a.node.ID() // generated or imported by this node
	if !a.hasStatement(public) {
		return nil
	}
	if !v.State.Live() {
		// Statement files are named after the public key, not the version. A malicious member could
		// claim to have generated a version with the public key of a genuine key, and then destroy that
		// version. So the file is retained if another node claims to have generated v.
		if createdHere || v.Imported != nil {
			a.Remove(public)
		}
		return nil
	}
	generatedHere := createdHere && v.Imported == nil
	return a.proposeStatement(ctx, v, generatedHere)
}

// proposeStatement proposes the saved statement of a live version, if the statement is usable and the
// cluster needs it. generatedHere reports whether this node generated the version.
func (a *AttestationStore) proposeStatement(ctx context.Context, v *fsm.Version, generatedHere bool) error {
	public := v.Material.Public
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	if err := a.commitLock.Acquire(ctx); err != nil {
		return err
	}
	defer a.commitLock.Release()

	view := a.node.View()
	if !view.TakesAttestation(v, a.node.ID()) {
		return nil // the cluster would refuse the command
	}
	statement, err := a.readStatement(public)
	if err != nil {
		return err
	}
	if statement == nil {
		return nil
	}
	// The statement of a key that this node did not generate was found in a card, and may be a mere copy
	// from another card. Such a copy does not attest that the key originated in the card at hand.
	if !generatedHere && isSignedByAnotherCard(statement) {
		return nil
	}

	command := fsm.NewKeyAttest(v, *statement)
	if err := command.Validate(); err != nil {
		a.warnUnusableFile(statementFileName(public), err)
		return nil // retrying would not help
	}
	if command.IsStoredIn(view) {
		return nil
	}
	_, err = a.node.ProposeAsSelf(ctx, command)
	return err
}

// isSignedByAnotherCard reports whether a statement was not signed by the card whose certificate chain
// is stored with it. That includes a statement that names no signer. A different signer appears if
// another program unwraps a key into a second card, and copies the key's statement there too.
func isSignedByAnotherCard(attestation *hsm.Attestation) bool {
	_, err := cvc.CheckStatement(attestation.Statement, attestation.Chain)
	return errors.Is(err, cvc.ErrNotAttested)
}
