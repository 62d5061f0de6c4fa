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

// versionPlan is a version of a key that will be made.
type versionPlan struct {
	caller       local.Caller
	requestID    fsm.RequestID
	key          fsm.Key       // what is known of it before it exists
	number       uint64        // of the version, as far as known: for the label in the device
	mayResume    bool          // an earlier try may have left an object, which becomes the key
	blobKind     string        // of blob in which the key is wrapped
	source       *importSource // where an imported key comes from; nil: it is not imported
	buildCommand func(fsm.Material) fsm.Body
}

// Create makes a key in this node's device. When it returns, the wrapped key was proven by
// unwrapping it again, and is committed by a majority. The key is synced in this device, and as
// many devices hold it as its policy wants.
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
	if err := k.awaitKeyTypeSupport(ctx, spec.Type); err != nil {
		return operr.Wrap(err, "create key")
	}
	m, err := k.planCreate(ctx, caller, spec)
	if err == nil {
		err = k.checkLostVersionConflict(ctx, k.node.View(), m, dkek.Hash{})
	}
	if err != nil {
		return operr.Wrap(err, "create key")
	}
	if _, err := k.createVersion(ctx, m); err != nil {
		return operr.Wrap(err, "create key %s", spec.Name)
	}
	return nil
}

// awaitKeyTypeSupport returns once all members read keys of a type. No device may get such a key earlier: an
// older build would not open its file.
func (k *Keys) awaitKeyTypeSupport(ctx context.Context, keyType hsm.KeyType) error {
	since := fsm.KeyTypeSince(keyType)
	if since <= 1 || fsm.SupportsKeyType(k.node.View(), keyType) {
		return nil
	}
	return k.node.AwaitCommandVersion(ctx, since, "keys of type "+string(keyType))
}

// Rotate adds a version to a key, and returns its number.
func (k *Keys) Rotate(ctx context.Context, caller local.Caller, name string, request fsm.RequestID) (uint64, error) {
	if err := k.CheckReady(); err != nil {
		return 0, err
	}
	if request == (fsm.RequestID{}) {
		request = local.NewRequestID()
	}
	return k.rotate(ctx, caller, name, request, false)
}

// rotate is Rotate. With scheduled it adds a version only while one is due.
func (k *Keys) rotate(ctx context.Context, caller local.Caller, name string, request fsm.RequestID, scheduled bool) (uint64, error) {
	view, err := k.node.LatestView(ctx) // the key may have been made elsewhere a moment ago
	if err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	// The right is checked first, so that a caller without it does not learn whether the key exists.
	if err := k.node.Authorise(view, caller, fsm.Rotate, name); err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	key, newest, err := FindVersion(view, name)
	if err == nil && name != key.Name {
		err = local.BadRequest("rotate wants a key's name, without a version")
	}
	_, repeated := view.VersionByRequest(request) // whatever its state is
	if err == nil && !repeated && !view.TakesVersions(key) {
		err = newestDeletedError(view, key, newest)
	}
	if err == nil && scheduled && !k.isRotationDue(view, key) {
		return key.Newest, nil
	}
	var next uint64
	if err == nil && !repeated {
		next, err = k.reserveLostNumbers(ctx, view, caller, key)
	}
	if err != nil {
		return 0, operr.Wrap(err, "rotate key")
	}
	m := &versionPlan{caller: caller, requestID: request, key: *key, number: next}
	m.buildCommand = func(material fsm.Material) fsm.Body {
		if scheduled {
			return &fsm.KeyRotateDue{Rotate: fsm.KeyRotate{Name: name, Material: material}}
		}
		return &fsm.KeyRotate{Name: name, Material: material}
	}
	version, err := k.createVersion(ctx, m)
	if err != nil {
		return 0, operr.Wrap(err, "rotate key %s", name)
	}
	return version.N, nil
}

// newestDeletedError is the refusal of a new version of a key whose newest one is deleted.
func newestDeletedError(view *fsm.View, key *fsm.Key, newest *fsm.Version) error {
	if view.KeyDeleted(key) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("key %s is %s", key.Name, newest.State)}
	}
	message := fmt.Sprintf("the newest version of key %s is %s, and to add one after it takes command version %d: nodectl cluster upgrade",
		key.Name, newest.State, fsm.RotateAfterDeleteSince)
	if newest.State == fsm.Pending {
		message += fmt.Sprintf("; or call the deletion off first: nodectl key undelete %s@%d", key.Name, newest.N)
	}
	return &fsm.Error{Code: fsm.WrongState, Message: message}
}

// planCreate checks a new key before the device does any work for it.
func (k *Keys) planCreate(ctx context.Context, caller local.Caller, spec Spec) (*versionPlan, error) {
	given := spec.RequestID != fsm.RequestID{}
	if !given {
		spec.RequestID = local.NewRequestID()
	}
	body := spec.createCommand()
	m := spec.firstVersionPlan(caller, &body)
	m.buildCommand = func(material fsm.Material) fsm.Body {
		create := body
		create.Material = material
		return &create
	}
	check := func(view *fsm.View, err error) error {
		if err == nil {
			err = k.node.Authorise(view, caller, fsm.Create, spec.Name)
		}
		if err == nil && spec.RotateEvery != 0 {
			err = k.node.Authorise(view, caller, fsm.Rotate, spec.Name)
		}
		if err == nil {
			err = k.checkCanCreate(view, m, &body)
		}
		return err
	}
	// Only the newest state shows what became of an earlier try. To read it takes a round trip to
	// other members. So it is read only if this node knows of an earlier try, or would refuse the
	// key, or has just started, or its host was put back. A key is made for one incarnation, and the
	// next may have begun; and keys that an old state does not know cannot be evicted.
	// If another node had an earlier try, the log answers that the key exists.
	var err error
	unsure := given && k.device.Creations().WasAttempted(m.requestID) || !k.node.ConfirmedSinceStart() || k.node.HostRestoredErr() != nil
	if !unsure {
		err = check(k.node.AwaitLoadedView(ctx))
	}
	if unsure || given && err != nil || local.IsStateRefusal(err) {
		err = check(k.node.LatestView(ctx))
	}
	return m, err
}

// createCommand returns the command that creates the key, without its material.
func (s *Spec) createCommand() fsm.KeyCreate {
	usage := s.Usage
	if usage == 0 {
		usage = fsm.DefaultUsage(s.Type)
	}
	body := fsm.KeyCreate{
		Name: s.Name, Type: s.Type, Usage: usage, Legacy: s.Legacy, RotateEvery: s.RotateEvery.Milliseconds(),
		Policy: fsm.KeyPolicy{Copies: s.Copies, Clients: slices.Clone(s.Clients)},
	}
	slices.SortFunc(body.Policy.Clients, func(a, b dkek.Fingerprint) int { return slices.Compare(a[:], b[:]) })
	for _, label := range slices.Sorted(maps.Keys(s.Labels)) {
		body.Labels = append(body.Labels, fsm.Label{Key: label, Value: s.Labels[label]})
	}
	return body
}

// firstVersionPlan describes the new key of this Spec.
func (s *Spec) firstVersionPlan(caller local.Caller, body *fsm.KeyCreate) *versionPlan {
	return &versionPlan{caller: caller, requestID: s.RequestID, number: 1, key: fsm.Key{
		ID: fsm.KeyID(s.RequestID), Name: body.Name, Type: body.Type, Usage: body.Usage, Policy: body.Policy, Newest: 1,
	}}
}

// checkCanCreate does the checks of the state that need no device.
func (k *Keys) checkCanCreate(view *fsm.View, m *versionPlan, body *fsm.KeyCreate) error {
	if err := fsm.ValidateKeyName(body.Name); err != nil {
		return err
	}
	if _, err := hsm.ParseKeyType(string(body.Type)); err != nil {
		return local.BadRequest("%v", err)
	}
	if body.Usage&^fsm.SupportedVerbs(body.Type) != 0 {
		return local.BadRequest("usage of a key of type %s: one or more of %s", body.Type, fsm.SupportedVerbs(body.Type))
	}
	cluster, ok := view.Cluster()
	if !ok {
		return local.ErrStateNotLoaded
	}
	if body.Type.Legacy() && (!body.Legacy || !slices.Contains(cluster.Policy.Legacy, body.Type)) {
		return &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: fmt.Sprintf("a key of type %s needs the legacy permission, for the key and in the cluster's policy", body.Type),
		}
	}
	if old, ok := view.Key(body.Name); ok && old.ID != m.key.ID {
		return &fsm.Error{Code: fsm.Exists, Message: fmt.Sprintf("there is a key %s already: names are not used again", body.Name)}
	}
	if err := view.CheckSpelling(body.Name); err != nil {
		return err
	}
	return nil
}

// createVersion makes one version: it is made in the device, proven, committed and synced, and enough
// devices hold it.
func (k *Keys) createVersion(ctx context.Context, m *versionPlan) (*fsm.Version, error) {
	if err := k.node.DiskErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	if m.source == nil {
		if err := k.node.DecideWithRecheck(ctx, k.node.View(), local.CheckNotRebuilding); err != nil {
			return nil, err
		}
	}
	if err := k.checkProvenDKEK(ctx); err != nil {
		return nil, err
	}
	waiting, stop := local.WithProposeTimeout(ctx)
	err := k.device.Creations().Begin(waiting, m.requestID)
	stop()
	if err != nil {
		return nil, &OutcomeUnknownError{m.requestID, err}
	}
	defer k.device.Creations().End(m.requestID)
	if version, ok := k.node.View().VersionByRequest(m.requestID); ok { // a retry
		return version, k.finishCreation(ctx, m, version)
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, replog.WrapNotAppended(err)
	}
	if err := k.node.FencedErr(); err != nil { // before the device has an object that it could not erase again
		return nil, replog.WrapNotAppended(err)
	}
	m.mayResume = k.device.Creations().RecordAttempt(m.requestID, m.source != nil)
	made, err := k.createProvenObject(ctx, m)
	if err != nil {
		return nil, k.suggestOtherDevices(m, err)
	}
	bounded, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	synced := make(chan error, 1)
	go func() { synced <- k.device.Sync(bounded) }()
	version, err := k.commitVersion(bounded, m, made)
	syncErr := <-synced
	if err != nil {
		return nil, err
	}
	if syncErr != nil {
		k.device.RequestProbe()
		return nil, &OutcomeUnknownError{m.requestID, fmt.Errorf("the key is committed, but the device did not say that its own copy is durable: %w", syncErr)}
	}
	return version, k.finishCreation(ctx, m, version)
}

// finishCreation returns when enough devices hold the version that the request made. It refuses a
// version that is not what was asked for: a new key, or the key in the file.
func (k *Keys) finishCreation(ctx context.Context, m *versionPlan, version *fsm.Version) error {
	if !m.source.matchesVersion(version) {
		return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("request %s made another key", m.requestID)}
	}
	if err := k.node.AwaitAudit(ctx); err != nil { // also for a request that is repeated
		return &OutcomeUnknownError{m.requestID, err}
	}
	defer k.device.Attestations().Commit(ctx, version) // last, so that a failure takes no time from the copies
	return k.awaitCopies(ctx, m, version)
}

// checkProvenDKEK returns an error if there is no proven DKEK. It looks in the newest state first, because
// a create may have ended on another node a moment ago.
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

// commitVersion proposes what was made and decides what becomes of the object.
func (k *Keys) commitVersion(ctx context.Context, m *versionPlan, made *uncommittedKey) (*fsm.Version, error) {
	slots := k.device.Slots()
	k.device.Creations().SetCommitting(m.requestID, true)
	defer k.device.Creations().SetCommitting(m.requestID, false)
	_, err := k.node.Propose(ctx, k.node.NewCommand(m.caller, m.requestID, m.buildCommand(made.material)))
	view := k.node.View()
	var refused *fsm.Error
	if errors.As(err, &refused) { // the leader may know of a key that this node does not have yet
		if newest, readErr := k.node.LatestView(ctx); readErr == nil {
			view = newest
		}
	}
	version, committed := view.VersionByRequest(m.requestID)
	switch {
	case committed:
		// This also happens after a refusal: this or another try of the same request, perhaps at
		// another node, came first.
		k.retainOrDiscardObject(ctx, m, made, version)
		k.device.Creations().MarkResolved(m.requestID)
		return version, nil
	case err == nil:
		err = fmt.Errorf("committed, but not in this node's state: %w", replog.ErrOutcomeUnknown)
		fallthrough
	case !local.IsKnownNotAppended(err):
		slots.ReleaseOrphan(made.slot, made.tag, made.object)
		k.device.Creations().SetCommitting(m.requestID, false)
		k.device.Reconciler().WakeUp()
		return nil, &OutcomeUnknownError{m.requestID, err}
	case refused != nil && view.IsFormer(made.material.KCV) && !m.source.isUnderFormerDKEK():
		err = fmt.Errorf("%w, and the key was made under the former one", device.ErrRekey)
	case refused != nil && made.material.Incarnation < view.Incarnation():
		err = replog.WrapNotAppended(fmt.Errorf("a new incarnation has begun: %s", refused.Message))
	}
	k.discardObject(ctx, m, made)
	return nil, err
}

// discardObject deletes an object that this try has not made a key.
func (k *Keys) discardObject(ctx context.Context, m *versionPlan, made *uncommittedKey) {
	k.device.Slots().DeleteAndRelease(ctx, made.slot)
	if made.object.Attestation != nil && !m.mayResume { // an earlier try may yet be committed
		k.device.Attestations().Remove(made.material.Public)
	}
}

// retainOrDiscardObject makes the new object the key's residence, if it is the key that was
// committed.
func (k *Keys) retainOrDiscardObject(ctx context.Context, m *versionPlan, made *uncommittedKey, version *fsm.Version) {
	slots := k.device.Slots()
	same := slices.Equal(made.material.Public, version.Material.Public) && slices.Equal(made.material.Check, version.Material.Check)
	if !same {
		k.discardObject(ctx, m, made)
		return
	}
	if key, ok := k.node.View().KeyByID(version.Key); ok && (version.N != m.number || m.mayResume && made.object.Label != device.KeyLabel(key.Name, m.number)) {
		// Another rotation came first. After a restore, only the label says which version an object is.
		slots.DeleteAndRelease(ctx, made.slot)
		if residence, err := slots.AcquireKey(ctx, key, version, true); err == nil {
			slots.ReleaseKey(residence)
		}
		k.device.Reconciler().WakeUp()
		return
	}
	residence, err := slots.RegisterKey(made.slot, version, made.tag)
	if err == nil {
		slots.ReleaseKey(residence)
		k.device.Reconciler().RecordHeld(version.Ref())
	}
}
