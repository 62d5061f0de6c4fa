package keys

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// Creating a key and rotating it both add one key version. This file checks these requests and describes
// the new version in a versionPlan, which [Keys.createVersion] then carries out (see create_version.go).
//
// A proposal to Raft can time out and still be committed later. Callers therefore retry with the same
// request ID, possibly on another node, and the checks must not refuse the retry of a committed request.
//
// A lost version is one that a restore or recovery has dropped from the replicated state, but that
// devices still hold. Its name and number must not go to a different key (see lost_versions.go).

// Create generates a new key in this node's device. If it returns nil, the wrapped key has been proven
// and committed by a quorum, and the required number of devices hold the key (see [Keys.awaitCopies]).
// A call that generates the key also waits until the device has stored it durably, but a retry that
// finds the key committed does not.
//
// body describes the key, and has no Material. If its Usage is zero, [fsm.DefaultUsage] applies. If requestID is zero,
// a new ID is generated. After an [OutcomeUnknownError], the caller should retry with the request ID from that error.
func (k *Keys) Create(ctx context.Context, caller local.Caller, requestID fsm.RequestID, body fsm.KeyCreate) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	interval := time.Duration(body.RotateEvery) * time.Millisecond
	if interval != 0 {
		if err := checkRotationInterval(interval); err != nil {
			return operr.Wrap(err, "create key")
		}
	}
	if err := k.requireOptionsSupported(ctx, body.Policy.KeyOptions); err != nil {
		return operr.Wrap(err, "create key")
	}

	plan, err := k.planCreate(ctx, caller, requestID, body)
	if err != nil {
		return operr.Wrap(err, "create key")
	}
	var noPublicKeyHash dkek.Hash // the key has not been generated yet
	if err := k.checkLostVersionConflict(ctx, k.node.View(), plan, noPublicKeyHash); err != nil {
		return operr.Wrap(err, "create key")
	}
	if interval != 0 {
		if err := k.awaitRotationPermit(ctx, caller, plan.requestID, body.Name, interval); err != nil {
			return operr.Wrap(err, "create key")
		}
	}
	if _, err := k.createVersion(ctx, plan); err != nil {
		return operr.Wrap(err, "create key %s", body.Name)
	}
	return nil
}

// Rotate generates a new version of the named key, with the same guarantees as [Keys.Create], and
// returns its number. If requestID is zero, a new ID is generated. If the key has an approval rule, the
// rotation needs approvals. Only an operator can rotate a disabled key.
func (k *Keys) Rotate(ctx context.Context, caller local.Caller, name string, requestID fsm.RequestID) (uint64, error) {
	if err := k.CheckReady(); err != nil {
		return 0, err
	}
	if requestID == (fsm.RequestID{}) {
		requestID = local.NewRequestID()
	}
	return k.rotate(ctx, caller, name, requestID, false /* scheduled */)
}

// rotate implements [Keys.Rotate] and automatic rotations. If scheduled is set and no rotation is due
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
		return 0, operr.Wrap(local.BadRequest("specify the key's name without a version: %s", key.Name), "rotate key")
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
	if !isRetry && !scheduled {
		if err := view.CheckStaysDisabled(k.node.ActorOf(caller).Who, key); err != nil {
			return 0, operr.Wrap(err, "rotate key")
		}
		if err := k.awaitRotationPermit(ctx, caller, requestID, name, 0 /* no schedule */); err != nil {
			return 0, operr.Wrap(err, "rotate key")
		}
	}
	var number uint64
	if !isRetry {
		// This is the key's next number, or a higher one if lost versions have to be skipped.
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

// awaitRotationPermit obtains the approvals, if any, that the named key's rule requires for a rotation, or for a
// schedule with the given interval. It is called before the device does any work, so that no object occupies a slot
// during the wait. The errors are those of [Keys.AwaitPermit].
func (k *Keys) awaitRotationPermit(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, name string, interval time.Duration,
) error {
	// If a restore has dropped the key's rule from the state, wait until it is back.
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return err
	}
	if !k.node.View().RotationNeedsApproval(name) {
		return nil
	}
	permit := &fsm.Permit{
		By:     k.node.ActorOf(caller).Who,
		Rotate: &fsm.RotationTerms{Name: name, Every: interval.Milliseconds(), Workload: caller.Workload},
	}
	return k.AwaitPermit(ctx, func(latest *fsm.View) *fsm.Permit {
		_, isCommitted := latest.VersionByRequest(requestID) // another attempt has consumed the permit
		isApproved := latest.Permitting(permit, k.node.CurrentLogTime(latest)) != nil
		if isCommitted || isApproved || !latest.RotationNeedsApproval(name) {
			return nil
		}
		return permit
	})
}

// newestDeletedError explains why a key for which [fsm.View.TakesVersions] is false cannot get a new
// version. Either all its versions are deleted, or its newest version is deleted and the cluster's
// command version is too old to add one after it.
func newestDeletedError(view *fsm.View, key *fsm.Key, newest *fsm.Version) error {
	if view.KeyDeleted(key) {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("key %s is %s", key.Name, newest.State)}
	}
	err := &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"the newest version of key %s is %s, and the cluster's command version is too low to add another",
		key.Name, newest.State)}
	if newest.State == fsm.Pending {
		return cause.NewestDeleted.Wrap(err, key.Name, newest.N)
	}
	return cause.NotUpgraded.Wrap(err)
}

// planCreate returns the plan for a new key. It checks the caller's permissions and body first, so
// that the device does no work for a request that is bound to be refused.
func (k *Keys) planCreate(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, body fsm.KeyCreate,
) (*versionPlan, error) {
	mayBeRetry := requestID != fsm.RequestID{} // only a caller that supplies an ID can be retrying
	if !mayBeRetry {
		requestID = local.NewRequestID()
	}
	body.Usage = cmp.Or(body.Usage, fsm.DefaultUsage(body.Type))
	plan := &versionPlan{caller: caller, requestID: requestID, key: *body.NewKey(requestID), number: 1}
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
		if err := k.node.Authorise(view, caller, fsm.Create, body.Name); err != nil {
			return err
		}
		if body.RotateEvery != 0 {
			if err := k.node.Authorise(view, caller, fsm.Rotate, body.Name); err != nil {
				return err
			}
		}
		return k.checkCanCreate(view, &plan.key)
	}

	// Reading the latest state costs a round trip to other members. It is needed in these cases:
	//
	//   - This node has attempted the request before, and only the latest state shows the outcome.
	//     (An attempt on another node is detected later, when the version is proposed.)
	//   - No quorum has confirmed the local state since the node started, or the program that embeds the
	//     node was restored from a backup.
	//
	// In the second case the local state may be outdated in two ways that matter. It may show an old
	// incarnation (the number that each recovery or restore increments), and the state machine refuses a key
	// that was generated in an old one. It may also be missing keys that the device holds. Only keys in the
	// state can be evicted from a device, so a full device could not free a slot for the new key.
	wasAttempted := mayBeRetry && k.device.Creations().WasAttempted(plan.requestID)
	if wasAttempted || !k.node.ConfirmedSinceStart() || k.node.HostRestoredErr() != nil {
		return plan, check(k.node.LatestView)
	}

	// Otherwise try the local state first. If that check fails, repeat it with the latest state if a
	// stale state may be the cause, or if the request may be a retry.
	err := check(k.node.AwaitLoadedView)
	if err != nil && (mayBeRetry || local.IsStateRefusal(err)) {
		err = check(k.node.LatestView)
	}
	return plan, err
}

// requireOptionsSupported returns an error if options need a higher command version than the cluster has. The state
// machine would refuse them too, but only after a device has done its work, and without naming the remedy.
func (k *Keys) requireOptionsSupported(ctx context.Context, options fsm.KeyOptions) error {
	if options.MinVersion() <= fsm.MinLiveVersion {
		return nil
	}
	return k.node.RequireCommandVersion(ctx, options.MinVersion(), "an option of the key")
}

// checkCanCreate checks the name, type and usage of a new key against view. The state machine repeats
// these checks when it applies the command.
func (k *Keys) checkCanCreate(view *fsm.View, key *fsm.Key) error {
	if err := fsm.ValidateKeyName(key.Name); err != nil {
		return err
	}
	if _, err := hsm.ParseKeyType(string(key.Type)); err != nil {
		return local.BadRequest("%v", err)
	}
	if key.Usage&^fsm.SupportedVerbs(key.Type) != 0 {
		return local.BadRequest("the usage of a key of type %s must be one or more of %s",
			key.Type, fsm.SupportedVerbs(key.Type))
	}

	cluster, ok := view.Cluster()
	if !ok {
		return local.ErrStateNotLoaded
	}
	// A legacy key type is refused unless both the request and the cluster's policy allow it.
	legacyAllowed := key.Legacy && slices.Contains(cluster.Policy.Legacy, key.Type)
	if key.Type.Legacy() && !legacyAllowed {
		return &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf(
				"a key of type %s needs the legacy permission, both on the key and in the cluster's policy", key.Type),
		}
	}
	// An existing key with the same ID was created by an earlier attempt at this request.
	if existing, ok := view.Key(key.Name); ok && existing.ID != key.ID {
		return &fsm.Error{
			Code:    fsm.Exists,
			Message: fmt.Sprintf("key %s already exists: a name cannot be reused, even after deletion", key.Name),
		}
	}
	if err := view.CheckSpelling(key.Name); err != nil { // rejects a name that differs only in case
		return err
	}
	return nil
}
