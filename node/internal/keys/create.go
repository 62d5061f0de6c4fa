package keys

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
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
// A proposal can time out and still be committed later. Callers therefore retry with the same request
// ID, possibly on another node, and all attempts at one request yield at most one version.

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

// Create generates a new key in this node's device. If it returns nil, the wrapped key has been proven
// and committed by a quorum, and the required number of devices hold the key (see [Keys.awaitCopies]).
// A call that generates the key also waits until the device has stored it durably, but a retry that
// finds the key committed does not.
//
// After an [OutcomeUnknownError], the caller should retry with the request ID from that error.
func (k *Keys) Create(ctx context.Context, caller local.Caller, spec Spec) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	if spec.RotateEvery != 0 {
		if err := k.checkRotationSchedule(ctx, spec.RotateEvery); err != nil {
			return operr.Wrap(err, "create key")
		}
	}
	if err := k.node.AwaitKeyNameSupport(ctx, spec.Name); err != nil {
		return operr.Wrap(err, "create key")
	}
	// An upgrade does not help a legacy type without the legacy permission, which planCreate refuses.
	if spec.Legacy || !spec.Type.Legacy() {
		if err := k.awaitKeyTypeSupport(ctx, spec.Type); err != nil {
			return operr.Wrap(err, "create key")
		}
	}

	plan, err := k.planCreate(ctx, caller, spec)
	if err != nil {
		return operr.Wrap(err, "create key")
	}
	// A restore or recovery may have dropped a key of this name from the state, while devices still
	// hold its versions. The name of these lost versions must not go to a different key (see
	// lost_versions.go). The last argument is the hash of the new version's public key, which does not
	// exist yet.
	if err := k.checkLostVersionConflict(ctx, k.node.View(), plan, dkek.Hash{}); err != nil {
		return operr.Wrap(err, "create key")
	}
	if _, err := k.createVersion(ctx, plan); err != nil {
		return operr.Wrap(err, "create key %s", spec.Name)
	}
	return nil
}

// awaitKeyTypeSupport waits until the cluster's command version supports keyType. No device may get a
// key of that type earlier, because an older build could not read the key, or a device file that contains it.
func (k *Keys) awaitKeyTypeSupport(ctx context.Context, keyType hsm.KeyType) error {
	minVersion := fsm.KeyTypeSince(keyType) // 0 for an unknown type, which later checks reject
	if cluster, ok := k.node.View().Cluster(); minVersion <= 1 || (ok && cluster.Version >= minVersion) {
		return nil
	}
	return k.node.AwaitCommandVersion(ctx, minVersion, "keys of type "+string(keyType))
}

// Rotate generates a new version of the named key, with the same guarantees as [Keys.Create], and
// returns its number. If requestID is zero, a new ID is generated.
func (k *Keys) Rotate(ctx context.Context, caller local.Caller, name string, requestID fsm.RequestID) (uint64, error) {
	if err := k.CheckReady(); err != nil {
		return 0, err
	}
	if requestID == (fsm.RequestID{}) {
		requestID = local.NewRequestID()
	}
	return k.rotate(ctx, caller, name, requestID, false /* scheduled */)
}

// rotate implements [Keys.Rotate] and scheduled rotations. If scheduled is set and no rotation is due
// in the latest state, it adds no version and returns the number of the newest one.
func (k *Keys) rotate(
	ctx context.Context, caller local.Caller, name string, requestID fsm.RequestID, scheduled bool,
) (uint64, error) {
	view, err := k.node.LatestView(ctx) // another node may have created the key a moment ago
	if err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	// Authorise before the lookup, so that an unauthorised caller cannot learn whether the key exists.
	if err := k.node.Authorise(view, caller, fsm.Rotate, name); err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	key, newest, err := FindVersion(view, name)
	if err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	if name != key.Name {
		return 0, operr.Wrap(local.BadRequest("rotate wants a key's name, without a version"), "rotate key")
	}

	// TakesVersions is false if deletions prevent the key from getting a new version. The retry of a
	// committed rotation adds no version, so it is not refused for that reason and needs no new number.
	_, isRetry := view.VersionByRequest(requestID)
	if !isRetry && !view.TakesVersions(key) {
		return 0, operr.Wrap(newestDeletedError(view, key, newest), "rotate key")
	}
	if scheduled && !k.isRotationDue(view, key) {
		return key.Newest, nil
	}
	var number uint64
	if !isRetry {
		// This is normally the key's next number. It is higher if devices still hold later versions
		// that a restore or recovery has dropped from the state, because their numbers must not be
		// reused.
		number, err = k.reserveLostNumbers(ctx, view, caller, key)
		if err != nil {
			return 0, operr.Wrap(err, "rotate key")
		}
	}

	plan := &versionPlan{caller: caller, requestID: requestID, key: *key, number: number}
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		if scheduled {
			return &fsm.KeyRotateDue{Rotate: fsm.KeyRotate{Name: name, Material: material}}
		}
		return &fsm.KeyRotate{Name: name, Material: material}
	}
	version, err := k.createVersion(ctx, plan)
	if err != nil {
		return 0, operr.Wrap(err, "rotate key %s", name)
	}
	return version.N, nil
}

// newestDeletedError explains why a key for which [fsm.View.TakesVersions] is false cannot get a new
// version. Either all its versions are deleted, or its newest version is deleted and the cluster's
// command version is too old to add one after it.
func newestDeletedError(view *fsm.View, key *fsm.Key, newest *fsm.Version) error {
	if view.KeyDeleted(key) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("key %s is %s", key.Name, newest.State)}
	}
	message := fmt.Sprintf(
		"the newest version of key %s is %s, and to add one after it takes command version %d: nodectl cluster upgrade",
		key.Name, newest.State, fsm.RotateAfterDeleteSince)
	if newest.State == fsm.Pending {
		message += fmt.Sprintf("; or call the deletion off first: nodectl key undelete %s@%d", key.Name, newest.N)
	}
	return &fsm.Error{Code: fsm.WrongState, Message: message}
}

// planCreate returns the plan for a new key. It checks the caller's permissions and the spec first, so
// that the device does no work for a request that is bound to be refused.
func (k *Keys) planCreate(ctx context.Context, caller local.Caller, spec Spec) (*versionPlan, error) {
	hasCallerID := spec.RequestID != fsm.RequestID{}
	if !hasCallerID {
		spec.RequestID = local.NewRequestID()
	}
	body := spec.createCommand()
	plan := spec.firstVersionPlan(caller, &body)
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		create := body
		create.Material = material
		return &create
	}

	// check validates the request against the state that readView returns.
	check := func(readView func(context.Context) (*fsm.View, error)) error {
		view, err := readView(ctx)
		if err != nil {
			return err
		}
		if err := k.node.Authorise(view, caller, fsm.Create, spec.Name); err != nil {
			return err
		}
		if spec.RotateEvery != 0 {
			if err := k.node.Authorise(view, caller, fsm.Rotate, spec.Name); err != nil {
				return err
			}
		}
		return k.checkCanCreate(view, plan, &body)
	}

	// Reading the latest state costs a round trip to other members. It is needed in these cases:
	//
	//   - This node has attempted the request before, and only the latest state shows the outcome.
	//     (An attempt on another node is detected later, when the version is proposed.)
	//   - The node has just started, or its host program was restored from a backup. The local state may
	//     then belong to an old incarnation. A new key records the incarnation in which it was made, so the
	//     state machine would refuse it. The local state may also be missing keys that are in the device,
	//     and the node could not evict those to free a slot.
	wasAttempted := hasCallerID && k.device.Creations().WasAttempted(plan.requestID)
	if wasAttempted || !k.node.ConfirmedSinceStart() || k.node.HostRestoredErr() != nil {
		return plan, check(k.node.LatestView)
	}

	// Otherwise try the local state first. If that check fails, repeat it with the latest state if a
	// stale state may be the cause, or if the request may be a retry.
	err := check(k.node.AwaitLoadedView)
	if err != nil && (hasCallerID || local.IsStateRefusal(err)) {
		err = check(k.node.LatestView)
	}
	return plan, err
}

// createCommand returns the command that creates the key, except for the key material. It sorts the
// clients and labels, as the state machine requires.
func (s *Spec) createCommand() fsm.KeyCreate {
	usage := s.Usage
	if usage == 0 {
		usage = fsm.DefaultUsage(s.Type)
	}
	body := fsm.KeyCreate{
		Name:        s.Name,
		Type:        s.Type,
		Usage:       usage,
		Legacy:      s.Legacy,
		RotateEvery: s.RotateEvery.Milliseconds(),
		Policy:      fsm.KeyPolicy{Copies: s.Copies, Clients: slices.Clone(s.Clients)},
	}
	slices.SortFunc(body.Policy.Clients, func(a, b dkek.Fingerprint) int { return slices.Compare(a[:], b[:]) })
	for _, label := range slices.Sorted(maps.Keys(s.Labels)) {
		body.Labels = append(body.Labels, fsm.Label{Key: label, Value: s.Labels[label]})
	}
	return body
}

// firstVersionPlan returns the plan for version 1 of the key that body creates. The caller must set
// the plan's buildCommand.
func (s *Spec) firstVersionPlan(caller local.Caller, body *fsm.KeyCreate) *versionPlan {
	return &versionPlan{
		caller:    caller,
		requestID: s.RequestID,
		number:    1,
		key: fsm.Key{
			ID:     fsm.KeyID(s.RequestID), // a key has the ID of the request that created it
			Name:   body.Name,
			Type:   body.Type,
			Usage:  body.Usage,
			Policy: body.Policy,
			Newest: 1,
		},
	}
}

// checkCanCreate checks the name, type and usage of a new key against view. The state machine repeats
// these checks when it applies the command.
func (k *Keys) checkCanCreate(view *fsm.View, plan *versionPlan, body *fsm.KeyCreate) error {
	if err := fsm.ValidateKeyName(body.Name); err != nil {
		return err
	}
	if _, err := hsm.ParseKeyType(string(body.Type)); err != nil {
		return local.BadRequest("%v", err)
	}
	if body.Usage&^fsm.SupportedVerbs(body.Type) != 0 {
		return local.BadRequest("usage of a key of type %s: one or more of %s",
			body.Type, fsm.SupportedVerbs(body.Type))
	}

	cluster, ok := view.Cluster()
	if !ok {
		return local.ErrStateNotLoaded
	}
	// A legacy key type is refused unless both the request and the cluster's policy allow it.
	legacyAllowed := body.Legacy && slices.Contains(cluster.Policy.Legacy, body.Type)
	if body.Type.Legacy() && !legacyAllowed {
		return &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf(
				"a key of type %s needs the legacy permission, for the key and in the cluster's policy", body.Type),
		}
	}
	// An existing key with the same ID was created by an earlier attempt at this request.
	if existing, ok := view.Key(body.Name); ok && existing.ID != plan.key.ID {
		return &fsm.Error{
			Code:    fsm.Exists,
			Message: fmt.Sprintf("there is a key %s already: names are not used again", body.Name),
		}
	}
	if err := view.CheckSpelling(body.Name); err != nil { // rejects a name that differs only in case
		return err
	}
	return nil
}

// createVersion carries out plan, in the steps listed at the top of this file, and returns the
// committed version. If this node's state shows the request as committed, it performs only the last step.
func (k *Keys) createVersion(ctx context.Context, plan *versionPlan) (*fsm.Version, error) {
	// WrapNotAppended, here and below, marks an error as certain: this attempt has added nothing to the
	// Raft log.
	if err := k.node.DiskErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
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
	// A fenced node (one that a recovered cluster has left behind) must not erase anything, so it
	// could not remove the object after its proposal had failed.
	if err := k.node.FencedErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	plan.mayResume = k.device.Creations().RecordAttempt(plan.requestID, plan.source != nil)
	created, err := k.createProvenObject(ctx, plan)
	if err != nil {
		return nil, k.suggestOtherDevices(plan, err)
	}

	// Sync the device and commit the version concurrently.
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
				"the key is committed, but the device did not say that its own copy is durable: %w", syncErr),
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
		return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("request %s made another key", plan.requestID)}
	}
	if err := k.node.AwaitAudit(ctx); err != nil {
		return &OutcomeUnknownError{Request: plan.requestID, Cause: err}
	}
	// The attestation is a card's signed statement that it generated the key, which this node has saved
	// if there is one. Commit it last, so that a failing commit does not use up the time for the
	// copies.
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
//     committed version). The retry of a generation can continue with it. Otherwise the device's
//     background reconciler finds out whether it became a key.
func (k *Keys) commitVersion(ctx context.Context, plan *versionPlan, created *uncommittedKey) (*fsm.Version, error) {
	// The reconciler loads committed versions that the device does not hold. Until the created object
	// is registered below, it would load a second copy of this one, so tell it that the commit is under
	// way.
	k.device.Creations().SetCommitting(plan.requestID, true)
	defer k.device.Creations().SetCommitting(plan.requestID, false)

	command := k.node.NewCommand(plan.caller, plan.requestID, plan.buildCommand(created.material))
	_, err := k.node.Propose(ctx, command)
	view := k.node.View()
	var refusal *fsm.Error
	if errors.As(err, &refusal) { // the leader may know of a version that this node does not have yet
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
		err = fmt.Errorf("committed, but not in this node's state: %w", replog.ErrOutcomeUnknown)
	}
	if !local.IsKnownNotAppended(err) { // neither refused nor certainly absent from the log
		k.device.Slots().ReleaseOrphan(created.slot, created.tag, created.object)
		k.device.Creations().SetCommitting(plan.requestID, false) // before the reconciler wakes up
		k.device.Reconciler().WakeUp()
		return nil, &OutcomeUnknownError{Request: plan.requestID, Cause: err}
	}

	// If a rekey or a recovery has overtaken the creation, report that instead of the refusal.
	if refusal != nil {
		switch {
		case view.IsFormer(created.material.KCV) && !plan.source.isUnderFormerDKEK():
			err = fmt.Errorf("%w, and the key was made under the former one", device.ErrRekey)
		case created.material.Incarnation < view.Incarnation():
			err = replog.WrapNotAppended(fmt.Errorf("a new incarnation has begun: %s", refusal.Message))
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
		if loaded, err := slots.AcquireKey(ctx, key, version, true /* evict */); err == nil {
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
