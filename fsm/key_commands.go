package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// This file has the commands that create, rotate, enable, disable and label keys. Each command's
// apply method runs in a transaction, which is discarded if the method returns an error.
//
// Another command can enclose one of these and call its apply method, as a scheduled rotation does with
// KeyRotate. t.command is then the enclosing command, which may set t.auditReason for the audit record.

// KeyCreate is the command that adds a key with its first version. The proposing node has already
// generated the key in its device, wrapped it and tested it. The ID of the request becomes the ID
// of the key. The fields that it shares with [Key] are documented there.
type KeyCreate struct {
	Name     string      `cbor:"1,keyasint"`
	Type     hsm.KeyType `cbor:"2,keyasint"`
	Usage    Verbs       `cbor:"3,keyasint"` // a non-empty subset of SupportedVerbs(Type)
	Labels   []Label     `cbor:"4,keyasint,omitempty"`
	Policy   KeyPolicy   `cbor:"5,keyasint"`
	Legacy   bool        `cbor:"6,keyasint,omitempty"`
	Material Material    `cbor:"7,keyasint"`

	// RotateEvery, if not zero, is the interval of automatic rotation in milliseconds, as in
	// [KeySchedule]. Since command version 9.
	RotateEvery int64 `cbor:"8,keyasint,omitempty"`
}

// NewKeyCreate returns the command that creates a key with the given settings. The caller must add the Material.
func NewKeyCreate(name string, keyType hsm.KeyType, s KeySettings) KeyCreate {
	return KeyCreate{Name: name, Type: keyType, Usage: s.Usage, Labels: s.Labels, Policy: s.Policy, Legacy: s.Legacy}
}

// NewKey returns the row of the key that b creates for the given request, without the time of its creation.
func (b *KeyCreate) NewKey(request RequestID) *Key {
	return &Key{
		ID:     KeyID(request),
		Name:   b.Name,
		Type:   b.Type,
		Usage:  b.Usage,
		Labels: b.Labels,
		Policy: b.Policy,
		Legacy: b.Legacy,
		Newest: 1,
	}
}

// Kind implements [Body].
func (*KeyCreate) Kind() Kind { return KindKeyCreate }

// minVersion returns the lowest command version that supports the fields that are set.
func (b *KeyCreate) minVersion() uint64 {
	if b.RotateEvery != 0 {
		return max(schedulesSince, b.Policy.MinVersion())
	}
	return b.Policy.MinVersion()
}

// apply creates the key, and returns the number of its first version.
func (b *KeyCreate) apply(t *txn) (Value, *Error) {
	// The state caches only the results of recent requests. A later retry is recognised by the
	// version that the request created.
	if created, ok := t.VersionByRequest(t.command.Request); ok && created.N == 1 {
		if key, ok := t.KeyByID(created.Key); ok && key.Name == b.Name {
			return Value{Number: created.N}, nil
		}
	}

	if err := t.checkNotRebuilding(); err != nil {
		return Value{}, err
	}
	if err := t.checkNoRekeyDue(); err != nil {
		return Value{}, err
	}
	if err := t.authoriseCaller(Create, b.Name); err != nil {
		return Value{}, err
	}
	if err := b.validate(t); err != nil {
		return Value{}, err
	}
	if existing, ok := t.Key(b.Name); ok {
		return Value{}, refuse(Exists, "key %s already exists (created by request %v), and key names cannot be reused",
			b.Name, existing.ID)
	}
	if err := t.keyQuota().checkCapacity(); err != nil {
		return Value{}, err
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}

	// A dry run by Validate only determines whether the command is refused. It can skip the writes unless
	// further checks may read the new key: those of the rotation schedule, or of an enclosing command.
	isEnclosed := t.command.Body != b
	checksMayFollow := b.RotateEvery != 0 || isEnclosed
	if t.validateOnly && !checksMayFollow {
		return Value{Number: 1}, nil
	}

	key := b.NewKey(t.command.Request)
	key.Created = t.now
	key.Recorded = !b.Type.Symmetric() && t.clusterVersion() >= CARecordsSince
	t.putRow(key)
	t.addNewestVersion(key, b.Material)
	t.audit("key create", b.Name, string(b.Type), b.Material.auditAttrs(), t.keyAttrs(key))

	if b.RotateEvery != 0 {
		schedule := &KeySchedule{Name: b.Name, Every: b.RotateEvery}
		if _, err := schedule.apply(t); err != nil {
			return Value{}, err
		}
	}
	return Value{Number: 1}, nil
}

// validate checks the name, settings and material of the new key. It does not check whether a key
// with exactly this name exists.
func (b *KeyCreate) validate(t *txn) *Error {
	if err := validateKeyName(t.clusterVersion(), b.Name); err != nil {
		return err
	}
	// The name must not differ only in case from one that is in use.
	if err := t.CheckSpelling(b.Name); err != nil {
		return err
	}
	if !SupportsKeyType(&t.View, b.Type) {
		return refuse(BadRequest, "unknown key type %.40q", b.Type)
	}
	if b.Usage == 0 || !b.Usage.isSubsetOf(SupportedVerbs(b.Type)) {
		return refuse(BadRequest, "the usage of a key of type %s must be one or more of %s",
			b.Type, SupportedVerbs(b.Type))
	}

	// A legacy type, such as RSA-1024, must be permitted by both the command and the cluster's policy.
	if b.Type.Legacy() {
		if !b.Legacy {
			return refuse(NotAllowed, "%s is a weak key type, and must be allowed explicitly with --legacy", b.Type)
		}
		if !slices.Contains(t.cluster().Policy.Legacy, b.Type) {
			return refuse(NotAllowed, "the cluster's policy does not allow keys of type %s", b.Type).
				WithCause(cause.TypeNotInPolicy)
		}
	}

	if err := validateLabels(b.Labels); err != nil {
		return err
	}
	if err := b.Policy.validate(); err != nil {
		return err
	}
	return b.Material.validate(t, b.Type)
}

// checkRequestUnused checks that the command's request has neither created a version nor been
// aborted. An aborted request must not create a version, because after an [Abort] the node deletes
// the key that its device generated for the request.
func (t *txn) checkRequestUnused() *Error {
	if _, ok := t.Aborted(t.command.Request); ok {
		return refuse(Conflict, "request %v was aborted", t.command.Request)
	}
	if _, ok := t.VersionByRequest(t.command.Request); ok {
		return refuse(Conflict, "request ID %v was already used to create another key", t.command.Request)
	}
	return nil
}

// addNewestVersion stores an enabled version with the number key.Newest. It also records that the
// device which generated the version holds it, and restarts the key's rotation schedule, if any.
func (t *txn) addNewestVersion(key *Key, material Material) {
	t.putRow(&Version{
		Key:      key.ID,
		N:        key.Newest,
		State:    Enabled,
		Request:  t.command.Request,
		Created:  t.now,
		Material: material,
	})
	t.addCoverage(VersionRef{Key: key.ID, N: key.Newest}, material.Maker)
	t.restartSchedule(key.ID)
}

// KeyRotate is the command that adds a newly generated version to a key. If the key has an approval rule, the
// command requires a [Permit].
type KeyRotate struct {
	Name     string   `cbor:"1,keyasint"`
	Material Material `cbor:"2,keyasint"`
}

// Kind implements [Body].
func (*KeyRotate) Kind() Kind { return KindKeyRotate }

// apply adds the version, and returns its number.
func (b *KeyRotate) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Rotate, b.Name)
	if err != nil {
		return Value{}, err
	}
	if created, ok := t.VersionByRequest(t.command.Request); ok && created.Key == key.ID && created.N > 1 {
		return Value{Number: created.N}, nil // a retry whose cached result has been evicted
	}

	if err := t.checkNotRebuilding(); err != nil {
		return Value{}, err
	}
	if err := t.checkNoRekeyDue(); err != nil {
		return Value{}, err
	}
	if !t.TakesVersions(key) { // a deleted key accepts no new versions
		return Value{}, refuse(WrongState, "key %s is deleted", b.Name).WithCause(cause.RotatesDeletedKey, b.Name)
	}
	if t.clusterVersion() >= KeyPermitsSince {
		if err := t.CheckStaysDisabled(t.caller(), key); err != nil {
			return Value{}, err
		}
	}
	if err := t.checkVersionLimits(key, t.NextVersion(key)); err != nil {
		return Value{}, err
	}
	if err := b.Material.validate(t, key.Type); err != nil {
		return Value{}, err
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}

	updated := *key
	updated.Newest = t.NextVersion(key)
	t.putRow(&updated)
	t.addNewestVersion(&updated, b.Material)
	t.audit("key rotate", versionName(b.Name, updated.Newest), "",
		b.Material.auditAttrs().with("reason", t.auditReason))
	return Value{Number: updated.Newest}, nil
}

// authoriseAndGetKey returns the named key, after checking that the caller may apply verb to it.
func (t *txn) authoriseAndGetKey(verb Verbs, name string) (*Key, *Error) {
	if err := t.authoriseCaller(verb, name); err != nil {
		return nil, err
	}
	key, ok := t.Key(name)
	if !ok {
		return nil, refuse(NotFound, "key %.128s does not exist", name)
	}
	return key, nil
}

// KeyState is the command that enables or disables versions of a key. It does not affect deleted
// versions. If the key has an approval rule, enabling requires an approved ceremony.
type KeyState struct {
	Name    string `cbor:"1,keyasint"`
	Version uint64 `cbor:"2,keyasint,omitempty"` // 0 selects all versions
	Disable bool   `cbor:"3,keyasint,omitempty"` // false enables the versions
}

// Kind implements [Body].
func (*KeyState) Kind() Kind { return KindKeyState }

func (b *KeyState) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	newState, auditAction := Enabled, "key enable"
	if b.Disable {
		newState, auditAction = Disabled, "key disable"
	}

	count, err := t.updateVersions(key, b.Version, func(version *Version) bool {
		if version.State.Deleted() {
			return false // leave this version unchanged
		}
		// A KeyMarkedState disables versions under a tag, the mark, and can later enable all versions with
		// that mark. Clear the mark, so that such a later command cannot undo this one.
		version.State, version.Mark = newState, ""
		return true
	})
	if err != nil {
		return Value{}, err
	}
	if !b.Disable {
		// If the key has an approval rule, consume the approval for this operation, which key.Change merely
		// describes. Without an approval, the updates above are discarded with the transaction.
		operation := key.Change(ActionEnable, b.Version, 0 /* deleteWait */, t.caller())
		if err := t.consumeRuleApproval(operation); err != nil {
			return Value{}, err
		}
	}

	if count > 0 {
		t.audit(auditAction, versionName(b.Name, b.Version), "",
			t.changedVersionAttrs(key).with("reason", t.auditReason))
	}
	return Value{}, nil
}

// KeyLabels is the command that replaces all labels of a key.
type KeyLabels struct {
	Name   string  `cbor:"1,keyasint"`
	Labels []Label `cbor:"2,keyasint,omitempty"`
}

// Kind implements [Body].
func (*KeyLabels) Kind() Kind { return KindKeyLabels }

func (b *KeyLabels) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := validateLabels(b.Labels); err != nil {
		return Value{}, err
	}

	updated := *key
	updated.Labels = b.Labels
	t.putRow(&updated)
	t.audit("key labels", b.Name, "", labelAttrs(b.Labels), labelAttrs(key.Labels).withFormerPrefix())
	return Value{}, nil
}
