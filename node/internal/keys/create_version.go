package keys

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Creating a key, rotating it and importing it all add one key version. Each of them first checks
// its request and builds a versionPlan. createVersion then takes these steps:
//
//  1. It generates or unwraps the key as an object in this node's device, wraps the object, and proves
//     that the resulting blob contains the key (see generate.go).
//  2. It commits the blob through Raft, while the device syncs the object to permanent storage.
//  3. It waits for the audit record, and for enough devices to hold the version.
//
// A proposal can time out and still be committed later, which is reported as an [OutcomeUnknownError].
// Callers then retry with the same request ID, possibly on another node, and all attempts at one request
// yield at most one version. [replog.WrapNotAppended] marks the opposite kind of error, after which the
// attempt has certainly added no version.
//
// These steps run concurrently with the reconciler, the background task that makes the device's contents
// match the replicated state, for example by loading the committed versions that the device is missing.

// A versionPlan describes a key version that is about to be generated or imported.
type versionPlan struct {
	caller    local.Caller
	requestID fsm.RequestID

	// key is the key that gets the version. For a new key, only some of the fields are set.
	key fsm.Key

	// number is the expected version number, which goes into the object's label in the device. The
	// committed number differs if a concurrent rotation is committed first. The field is 0 for the
	// retry of a rotation that is known to be committed, because such a retry creates no object.
	number uint64

	// mayResume is set if an earlier attempt at this request may have left a generated object in the
	// device. This attempt then continues with that object. The field is set by createVersion.
	mayResume bool

	// blobKind is the format in which the key is wrapped. It is set by chooseBlobKind.
	blobKind string

	// source is the origin of an imported version. It is nil for a generated one.
	source *importSource

	// buildCommand returns the command that adds the version with the given key material.
	buildCommand func(fsm.Material) fsm.Body
}

// createVersion carries out plan, in the steps listed at the top of this file, and returns the
// committed version. If this node's state shows the request as committed, it performs only the last step.
func (k *Keys) createVersion(ctx context.Context, plan *versionPlan) (*fsm.Version, error) {
	if err := k.node.DiskErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	// The people who rebuild a cluster have files of its DKEK, and the new escrow follows the import of the keys.
	if view := k.node.View(); !view.Rebuilding() {
		if err := k.checkDKEKIsDurable(view); err != nil {
			return nil, err
		}
	}
	if plan.source == nil { // a cluster that is being rebuilt imports keys, but generates none
		if err := k.node.DecideWithRecheck(ctx, k.node.View(), local.CheckNotRebuilding); err != nil {
			return nil, err
		}
	}
	if err := k.checkProvenDKEK(ctx); err != nil {
		return nil, err
	}

	// Creations tracks the requests for which this node is creating a key. Begin waits if another
	// attempt at this request is still running on this node. That attempt may yet succeed, so the
	// outcome is unknown if the wait fails.
	beginCtx, cancelBegin := local.WithProposeTimeout(ctx)
	err := k.device.Creations().Begin(beginCtx, plan.requestID)
	cancelBegin()
	if err != nil {
		return nil, &OutcomeUnknownError{Request: plan.requestID, Cause: err}
	}
	defer k.device.Creations().End(plan.requestID)
	if version, ok := k.node.View().VersionByRequest(plan.requestID); ok {
		return version, k.finishCreation(ctx, plan, version)
	}

	// Create no key while a required audit sink (a destination of audit records) is failing.
	if err := k.node.AuditErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	// A fenced node (one that a recovery has declared lost) creates no object. Its proposal would fail,
	// and the object would stay in the device, because a fenced node must not erase anything.
	if err := k.node.FencedErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	isImport := plan.source != nil
	plan.mayResume = k.device.Creations().RecordAttempt(plan.requestID, isImport)
	created, err := k.createProvenObject(ctx, plan)
	if err != nil {
		return nil, k.suggestOtherDevices(plan, err)
	}
	return k.commitSyncAndFinish(ctx, plan, created)
}

// commitSyncAndFinish commits the new version while the device syncs the created object to permanent
// storage. If both succeed, it calls [Keys.finishCreation].
func (k *Keys) commitSyncAndFinish(
	ctx context.Context, plan *versionPlan, created *uncommittedKey,
) (*fsm.Version, error) {
	commitCtx, cancelCommit := local.WithProposeTimeout(ctx)
	defer cancelCommit()
	syncResult := make(chan error, 1)
	go func() { syncResult <- k.device.Sync(commitCtx) }()
	version, err := k.commitVersion(commitCtx, plan, created)
	syncErr := <-syncResult
	if err != nil {
		return nil, err
	}
	if syncErr != nil {
		k.device.RequestProbe()
		return nil, &OutcomeUnknownError{
			Request: plan.requestID,
			Cause: fmt.Errorf(
				"the key is committed, but the device did not confirm that its own copy is durable: %w", syncErr),
		}
	}
	return version, k.finishCreation(ctx, plan, version)
}

// finishCreation waits until a committed version can be acknowledged: the required audit sinks must
// have its record, and enough devices must hold it. It also tries to commit the version's attestation.
// A retry of a committed request passes through it too, and so waits for the same conditions.
func (k *Keys) finishCreation(ctx context.Context, plan *versionPlan, version *fsm.Version) error {
	// The caller may have reused the ID of another request, for example by sending an import with the
	// ID of an earlier Create. If plan.source is nil, matchesVersion requires a generated version.
	if !plan.source.matchesVersion(version) {
		return &fsm.Error{
			Code:    fsm.Conflict,
			Message: fmt.Sprintf("request ID %s was already used for a different key", plan.requestID),
		}
	}
	if err := k.node.AwaitAudit(ctx); err != nil {
		return &OutcomeUnknownError{Request: plan.requestID, Cause: err}
	}
	// The attestation is a card's signed statement that it generated the key. If this node has saved one,
	// commit it after awaitCopies, so that a slow commit cannot use up the deadline that both calls share.
	defer k.device.Attestations().Commit(ctx, version)
	return k.awaitCopies(ctx, plan, version)
}

// checkProvenDKEK returns an error if the cluster has no proven DKEK. Before it does so, it consults
// the latest state, because the DKEK may have been created through another node a moment ago.
func (k *Keys) checkProvenDKEK(ctx context.Context) error {
	if _, ok := k.node.View().ProvenSharing(); ok {
		return nil
	}
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if _, ok := view.ProvenSharing(); !ok {
		return local.NoDKEKError(view)
	}
	return nil
}

// commitVersion proposes the new version and returns it once it is committed. It also releases the
// slot of the created object, in a way that depends on the outcome:
//
//   - If the request is committed, [Keys.retainOrDiscardObject] decides.
//   - If the proposal has definitely failed, the object is deleted.
//   - If the outcome is unknown, the object stays in the device as an orphan (an object without a
//     committed version). The retry of a generation can continue with it. Otherwise the reconciler
//     finds out whether it became a key.
func (k *Keys) commitVersion(ctx context.Context, plan *versionPlan, created *uncommittedKey) (*fsm.Version, error) {
	// Between the commit and the registration of the created object below, the reconciler would load a
	// second copy of the version. SetCommitting prevents that.
	k.device.Creations().SetCommitting(plan.requestID, true)
	defer k.device.Creations().SetCommitting(plan.requestID, false)

	command := k.node.NewCommand(plan.caller, plan.requestID, plan.buildCommand(created.material))
	_, err := k.node.Propose(ctx, command)
	view := k.node.View()
	var refusal *fsm.Error
	isRefused := errors.As(err, &refusal)
	if isRefused { // the leader may know of a version that this node does not have yet
		if latest, readErr := k.node.LatestView(ctx); readErr == nil {
			view = latest
		}
	}

	// The request can be committed even though this proposal was refused, if another attempt, perhaps
	// on another node, came first.
	if version, committed := view.VersionByRequest(plan.requestID); committed {
		k.retainOrDiscardObject(ctx, plan, created, version)
		k.device.Creations().MarkResolved(plan.requestID)
		return version, nil
	}

	if err == nil {
		err = fmt.Errorf("the key was committed, but is not in this node's state: %w", replog.ErrOutcomeUnknown)
	}
	if !local.IsKnownNotAppended(err) { // neither refused nor certainly absent from the log
		k.device.Slots().ReleaseOrphan(created.slot, created.tag, created.object)
		k.device.Creations().SetCommitting(plan.requestID, false) // before the reconciler wakes up
		k.device.Reconciler().WakeUp()
		return nil, &OutcomeUnknownError{Request: plan.requestID, Cause: err}
	}

	// If a rekey replaced the DKEK during the creation, or a recovery or restore began a new incarnation,
	// report that instead of the refusal. The KCV (key check value) identifies the DKEK that wraps the key.
	// A key that is adopted from a device with the former DKEK is expected to have that DKEK's KCV.
	if isRefused {
		switch {
		case view.IsFormer(created.material.KCV) && !plan.source.isUnderFormerDKEK():
			err = fmt.Errorf("%w, and the key was wrapped under the former DKEK", device.ErrRekey)
		case created.material.Incarnation < view.Incarnation():
			err = replog.WrapNotAppended(
				fmt.Errorf("the cluster was recovered or restored during the request: %s", refusal.Message))
		}
	}
	k.discardObject(ctx, plan, created)
	return nil, err
}

// discardObject deletes an object that this attempt did not commit, along with its saved attestation.
// If the object may stem from an earlier attempt, the attestation is retained, because the proposal
// of that attempt may still be committed.
func (k *Keys) discardObject(ctx context.Context, plan *versionPlan, created *uncommittedKey) {
	k.device.Slots().DeleteAndRelease(ctx, created.slot)
	if created.object.Attestation != nil && !plan.mayResume {
		k.device.Attestations().Remove(created.material.Public)
	}
}

// retainOrDiscardObject registers the created object as this device's copy of the committed version.
// It deletes the object instead if another attempt committed a different key. If the object's label
// may have the wrong version number, it deletes the object and tries to load the key from its blob.
func (k *Keys) retainOrDiscardObject(
	ctx context.Context, plan *versionPlan, created *uncommittedKey, version *fsm.Version,
) {
	slots := k.device.Slots()
	isSameKey := slices.Equal(created.material.Public, version.Material.Public) &&
		slices.Equal(created.material.Check, version.Material.Check)
	if !isSameKey {
		k.discardObject(ctx, plan, created)
		return
	}

	if key, ok := k.node.View().KeyByID(version.Key); ok && created.isMislabelled(plan, key, version) {
		// Another rotation took the number in the label. If a restore loses this version, the label is
		// the only record of its number, so reload the key from its blob to get the correct label.
		// AcquireKey loads the key, and ReleaseKey leaves it in the device.
		slots.DeleteAndRelease(ctx, created.slot)
		loaded, err := slots.AcquireKey(ctx, key, version, true /* evict */)
		if err == nil {
			slots.ReleaseKey(loaded)
		}
		k.device.Reconciler().WakeUp()
		return
	}

	// RegisterKey returns the key as being in use, but no operation follows. RecordHeld queues a report
	// to the cluster that this device holds the version.
	loaded, err := slots.RegisterKey(created.slot, version, created.tag)
	if err == nil {
		slots.ReleaseKey(loaded)
		k.device.Reconciler().RecordHeld(version.Ref())
	}
}

// isMislabelled reports whether the object's label may not show the number under which version was
// committed. A resumed object has the label from an earlier attempt, which may have expected another
// number than plan does.
func (u *uncommittedKey) isMislabelled(plan *versionPlan, key *fsm.Key, version *fsm.Version) bool {
	if version.N != plan.number {
		return true
	}
	return plan.mayResume && u.object.Label != device.KeyLabel(key.Name, plan.number)
}
