package fsm

import (
	"github.com/keycustodian/keycustodian/hsm"
)

// KeyCreate commits a key that a device made and wrapped, and its maker proved.
// The request ID becomes the key's ID.
type KeyCreate struct {
	Name     string      `cbor:"1,keyasint"`
	Type     hsm.KeyType `cbor:"2,keyasint"`
	Usage    Verbs       `cbor:"3,keyasint"` // within Usable(Type)
	Labels   []Label     `cbor:"4,keyasint,omitempty"`
	Policy   KeyPolicy   `cbor:"5,keyasint"`
	Legacy   bool        `cbor:"6,keyasint,omitempty"`
	Material Material    `cbor:"7,keyasint"`
	// RotateEvery gives the key a schedule, as [KeySchedule] does. Since version 9.
	RotateEvery int64 `cbor:"8,keyasint,omitempty"`
}

func (*KeyCreate) Kind() Kind { return KindKeyCreate }

// minVersion returns the first command version that allows the fields which are set.
func (b *KeyCreate) minVersion() uint64 {
	if b.RotateEvery != 0 {
		return schedulesSince
	}
	return 1
}

func (b *KeyCreate) apply(t *txn) (Value, *Error) {
	if made, ok := t.VersionByRequest(t.command.Request); ok && made.N == 1 {
		if key, ok := t.KeyByID(made.Key); ok && key.Name == b.Name {
			return Value{Number: made.N}, nil // a retry, long after its answer was forgotten
		}
	}
	if err := t.checkNotRebuilding(); err != nil {
		return Value{}, err
	}
	if err := t.authoriseCaller(Create, b.Name); err != nil {
		return Value{}, err
	}
	if err := b.validate(t); err != nil {
		return Value{}, err
	}
	if old, ok := t.Key(b.Name); ok {
		return Value{}, refuse(Exists, "there is a key %s since request %v: names are not used again", b.Name, old.ID)
	}
	if err := t.keyQuota().checkCapacity(); err != nil {
		return Value{}, err
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}
	if t.validateOnly && t.command.Body == b && b.RotateEvery == 0 { // an import or a schedule goes on with these rows
		return Value{Number: 1}, nil
	}
	key := &Key{
		ID: KeyID(t.command.Request), Name: b.Name, Type: b.Type, Usage: b.Usage, Labels: b.Labels,
		Policy: b.Policy, Legacy: b.Legacy, Created: t.now, Newest: 1,
	}
	t.putRow(key)
	t.addNewestVersion(key, b.Material)
	t.audit("key create", b.Name, string(b.Type), b.Material.auditAttrs(), t.keyAttrs(key))
	if b.RotateEvery != 0 {
		if _, err := (&KeySchedule{Name: b.Name, Every: b.RotateEvery}).apply(t); err != nil {
			return Value{}, err
		}
	}
	return Value{Number: 1}, nil
}

func (b *KeyCreate) validate(t *txn) *Error {
	if err := validateKeyName(t.clusterVersion(), b.Name); err != nil {
		return err
	}
	if err := t.CheckSpelling(b.Name); err != nil {
		return err
	}
	if !SupportsKeyType(&t.View, b.Type) {
		return refuse(BadRequest, "unknown key type %.40q", b.Type)
	}
	if b.Usage == 0 || !b.Usage.isSubsetOf(SupportedVerbs(b.Type)) {
		return refuse(BadRequest, "usage of a key of type %s: one or more of %s", b.Type, SupportedVerbs(b.Type))
	}
	if b.Type.Legacy() {
		if !b.Legacy {
			return refuse(NotAllowed, "a key of type %s needs the legacy permission", b.Type)
		}
		allowed := false
		for _, legacy := range t.cluster().Policy.Legacy {
			allowed = allowed || legacy == b.Type
		}
		if !allowed {
			return refuse(NotAllowed, "the cluster's policy does not allow keys of type %s: a govern ceremony can", b.Type)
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

// checkRequestUnused refuses a request that was aborted, since its object is being deleted,
// and a request that made another key.
func (t *txn) checkRequestUnused() *Error {
	if _, ok := t.Aborted(t.command.Request); ok {
		return refuse(Conflict, "request %v was aborted", t.command.Request)
	}
	if _, ok := t.VersionByRequest(t.command.Request); ok {
		return refuse(Conflict, "request %v made another key", t.command.Request)
	}
	return nil
}

// addNewestVersion adds the key's newest version, which its maker's device holds.
func (t *txn) addNewestVersion(key *Key, m Material) {
	t.putRow(&Version{Key: key.ID, N: key.Newest, State: Enabled, Request: t.command.Request, Created: t.now, Material: m})
	t.addCoverage(VersionRef{Key: key.ID, N: key.Newest}, m.Maker)
	t.restartSchedule(key.ID)
}

// KeyRotate commits a new version of a key.
type KeyRotate struct {
	Name     string   `cbor:"1,keyasint"`
	Material Material `cbor:"2,keyasint"`
}

func (*KeyRotate) Kind() Kind { return KindKeyRotate }

func (b *KeyRotate) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Rotate, b.Name)
	if err != nil {
		return Value{}, err
	}
	if made, ok := t.VersionByRequest(t.command.Request); ok && made.Key == key.ID && made.N > 1 {
		return Value{Number: made.N}, nil // a retry, long after its answer was forgotten
	}
	if err := t.checkNotRebuilding(); err != nil {
		return Value{}, err
	}
	if !t.TakesVersions(key) {
		return Value{}, refuse(WrongState, "key %s is deleted", b.Name)
	}
	if err := t.checkVersionLimits(key, key.Next()); err != nil {
		return Value{}, err
	}
	if err := b.Material.validate(t, key.Type); err != nil {
		return Value{}, err
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}
	next := *key
	next.Newest = key.Next()
	t.putRow(&next)
	t.addNewestVersion(&next, b.Material)
	t.audit("key rotate", versionName(b.Name, next.Newest), "", b.Material.auditAttrs().with("reason", t.auditReason))
	return Value{Number: next.Newest}, nil
}

// authoriseAndGetKey returns a key, after checking that the caller may do this with it.
func (t *txn) authoriseAndGetKey(verb Verbs, name string) (*Key, *Error) {
	if err := t.authoriseCaller(verb, name); err != nil {
		return nil, err
	}
	key, ok := t.Key(name)
	if !ok {
		return nil, refuse(NotFound, "no key %.128s", name)
	}
	return key, nil
}

// KeyState enables or disables one version, or with 0 all versions that are enabled
// or disabled.
type KeyState struct {
	Name    string `cbor:"1,keyasint"`
	Version uint64 `cbor:"2,keyasint,omitempty"`
	Disable bool   `cbor:"3,keyasint,omitempty"`
}

func (*KeyState) Kind() Kind { return KindKeyState }

func (b *KeyState) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	want, action := Enabled, "key enable"
	if b.Disable {
		want, action = Disabled, "key disable"
	}
	changed, err := t.updateVersions(key, b.Version, func(v *Version) bool {
		if v.State != Enabled && v.State != Disabled {
			return false
		}
		v.State, v.Mark = want, ""
		return true
	})
	if err != nil {
		return Value{}, err
	}
	if !b.Disable {
		if err := t.consumeRuleApproval(key.Change(ActionEnable, b.Version, 0, t.caller())); err != nil {
			return Value{}, err
		}
	}
	if changed > 0 {
		t.audit(action, versionName(b.Name, b.Version), "", t.changedVersionAttrs(key).with("reason", t.auditReason))
	}
	return Value{}, nil
}

// KeyLabels replaces a key's labels.
type KeyLabels struct {
	Name   string  `cbor:"1,keyasint"`
	Labels []Label `cbor:"2,keyasint,omitempty"`
}

func (*KeyLabels) Kind() Kind { return KindKeyLabels }

func (b *KeyLabels) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	if err := validateLabels(b.Labels); err != nil {
		return Value{}, err
	}
	next := *key
	next.Labels = b.Labels
	t.putRow(&next)
	t.audit("key labels", b.Name, "", labelAttrs(b.Labels), labelAttrs(key.Labels).withFormerPrefix())
	return Value{}, nil
}
