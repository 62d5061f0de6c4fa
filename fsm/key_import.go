package fsm

import (
	"bytes"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// KeyImport commits a key that was made outside the cluster and wrapped under its
// DKEK, as a new key or as the next version of one. The device of the importing node
// has unwrapped it, wrapped it again and proved it.
//
// Only a member or an operator may import: otherwise a client that has a blob could
// have somebody else's key used. A key that the cluster has or had is refused. So is
// an import as the next version of a key whose newest version the cluster made: an
// import may only follow another import.
type KeyImport struct {
	Name string `cbor:"1,keyasint"`
	// Type is the key's; Usage, Labels, Policy and Legacy are a new key's, as in
	// [KeyCreate], and empty for a further version.
	Type     hsm.KeyType `cbor:"2,keyasint"`
	Usage    Verbs       `cbor:"3,keyasint,omitempty"`
	Labels   []Label     `cbor:"4,keyasint,omitempty"`
	Policy   KeyPolicy   `cbor:"5,keyasint"`
	Legacy   bool        `cbor:"6,keyasint,omitempty"`
	Material Material    `cbor:"7,keyasint"`
	// Version is the number that it gets: 1 makes a new key.
	Version uint64   `cbor:"8,keyasint"`
	Import  Imported `cbor:"9,keyasint"`
	// Disabled says that the version cannot be used until it is enabled here.
	Disabled bool `cbor:"10,keyasint,omitempty"`
	// Former says that a device with the former DKEK kept the key aside, and has wrapped it under that one. A
	// rewrap is then due. Since version 10.
	Former bool `cbor:"11,keyasint,omitempty"`
	// Older says that another DKEK has wrapped the key where it comes from: see [View.IsOlder]. Since version 11.
	Older bool `cbor:"12,keyasint,omitempty"`
	// Weak is the [Version.Weak] that it had there. Since version 11.
	Weak string `cbor:"13,keyasint,omitempty"`
}

// Imported is what is known about where a version came from. It was made elsewhere,
// so there may be backups outside, and nobody knows who used it before.
type Imported struct {
	// Source is SHA-256 of the blob that was handed in, or [ImportedKey.Source] of a key that was not wrapped.
	Source dkek.Hash `cbor:"1,keyasint"`
	// Mark, for symmetric keys only, is the 16-byte MAC of [ImportCheckMessage]. Such a key has no
	// public half, so this shows whether the same key is imported again.
	Mark []byte `cbor:"2,keyasint,omitempty"`
	// Wrapped is SHA-256 of the wrapped key in a token's blob, for a short key that came in the clear. The type in such a
	// blob is not authenticated, so this shows whether the same bytes are imported as another type. Since version 9.
	Wrapped []byte `cbor:"3,keyasint,omitempty"`
}

// ImportCheckMessage is the message over which an imported AES key computes its [Imported.Mark].
func ImportCheckMessage() []byte { return []byte("keycustodian v1 imported key\x00") }

func (*KeyImport) Kind() Kind { return KindKeyImport }

// minVersion returns the first command version that allows the fields which are set.
func (b *KeyImport) minVersion() uint64 {
	if b.Older || b.Weak != "" {
		return ExposureSince
	}
	if b.Former {
		return RekeySince
	}
	if len(b.Import.Wrapped) > 0 {
		return PrivateImportSince
	}
	return 1
}

func (b *KeyImport) apply(t *txn) (Value, *Error) { return b.importVersion(t, b.prepareKeyRow, false) }

// importVersion adds the version to the key that target returns.
func (b *KeyImport) importVersion(t *txn, target func(*txn) (*Key, *Error), adopted bool) (Value, *Error) {
	if made, ok := t.VersionByRequest(t.command.Request); ok && made.N == b.Version {
		if key, ok := t.KeyByID(made.Key); ok && key.Name == b.Name {
			return Value{Number: made.N}, nil // a retry, long after its answer was forgotten
		}
	}
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	t.importsFormerBlob = b.Former
	key, err := target(t)
	if err != nil {
		return Value{}, err
	}
	if err := b.Import.validate(b.Type); err != nil {
		return Value{}, err
	}
	if err := validateText("weakness", b.Weak, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	if known, name := t.findSameKey(&b.Material, &b.Import); known != nil {
		return Value{}, refuse(Exists, "this key is %s, which is %s: a key is imported once, and one that was destroyed stays destroyed",
			versionName(name, known.N), known.State)
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}
	t.putRow(key)
	state, detail := Enabled, string(b.Type)
	if b.Disabled {
		state, detail = Disabled, detail+", disabled"
	}
	if adopted {
		detail += ", adopted"
	}
	version := &Version{
		Key: key.ID, N: b.Version, State: state, Request: t.command.Request, Created: t.now, Material: b.Material, Imported: &b.Import, Adopted: adopted,
		Weak: b.Weak,
	}
	if proven, _ := t.ProvenSharing(); b.Former {
		t.updateCluster(func(c *Cluster) { c.RewrapDue = true })
	} else if adopted && proven.Plan.Former != nil {
		version.Born = proven.Plan.Former.KCV // it may have been made before the DKEK
	}
	if b.Older {
		version.Born = unknownOlderKCV
	}
	t.putRow(version)
	t.addCoverage(VersionRef{Key: key.ID, N: b.Version}, b.Material.Maker) // the maker's device holds it
	if b.Version == key.Newest {
		t.restartSchedule(key.ID)
	}
	t.audit("key import", versionName(b.Name, b.Version), detail,
		b.Material.auditAttrs().with("source", b.Import.Source.String()).with("older", valueIf(b.Older, "true")).with("weak", b.Weak), t.keyAttrs(key))
	return Value{Number: b.Version}, nil
}

// prepareKeyRow returns the key's row as it will be after the import.
func (b *KeyImport) prepareKeyRow(t *txn) (*Key, *Error) {
	if b.Version == 1 {
		return b.prepareNewKeyRow(t)
	}
	key, ok := t.Key(b.Name)
	if !ok {
		return nil, refuse(NotFound, "no key %.128s: its first version is imported first", b.Name)
	}
	if err := b.checkMatchesKey(key); err != nil {
		return nil, err
	}
	if b.Version != key.Next() {
		return nil, refuse(WrongState, "the next version of key %s is %d", b.Name, key.Next())
	}
	if err := t.checkVersionLimits(key, b.Version); err != nil {
		return nil, err
	}
	if err := t.checkImportAsNewest(key); err != nil {
		return nil, err
	}
	if err := b.Material.validate(t, key.Type); err != nil {
		return nil, err
	}
	next := *key
	next.Newest = b.Version
	return &next, nil
}

// checkMatchesKey refuses a further version that is of another type, or that has the settings of a key.
func (b *KeyImport) checkMatchesKey(key *Key) *Error {
	switch {
	case b.Usage != 0 || len(b.Labels) > 0 || b.Policy.Copies != 0 || len(b.Policy.Clients) > 0 || b.Legacy:
		return refuse(BadRequest, "usage, labels and policy are a key's and not a version's")
	case b.Type != key.Type:
		return refuse(BadRequest, "key %s is of type %s, not %.40s", b.Name, key.Type, b.Type)
	}
	return nil
}

// checkImportAsNewest refuses a version from outside as the newest one of a key.
func (v *View) checkImportAsNewest(key *Key) *Error {
	newest, ok := v.Version(key.ID, key.Newest)
	switch {
	case !ok || !v.TakesVersions(key):
		return refuse(WrongState, "key %s is deleted", key.Name)
	case !newest.Foreign():
		return refuse(WrongState, "%s was made in this cluster, and an import cannot replace it: import the key under a name of its own",
			versionName(key.Name, key.Newest))
	}
	return nil
}

func (b *KeyImport) prepareNewKeyRow(t *txn) (*Key, *Error) {
	create := KeyCreate{Name: b.Name, Type: b.Type, Usage: b.Usage, Labels: b.Labels, Policy: b.Policy, Legacy: b.Legacy, Material: b.Material}
	if err := create.validate(t); err != nil {
		return nil, err
	}
	if old, ok := t.Key(b.Name); ok {
		return nil, refuse(Exists, "there is a key %s since request %v: names are not used again", b.Name, old.ID)
	}
	if err := t.keyQuota().checkCapacity(); err != nil {
		return nil, err
	}
	return &Key{
		ID: KeyID(t.command.Request), Name: b.Name, Type: b.Type, Usage: b.Usage, Labels: b.Labels,
		Policy: b.Policy, Legacy: b.Legacy, Created: t.now, Newest: 1,
	}, nil
}

func (i *Imported) validate(keyType hsm.KeyType) *Error {
	switch {
	case i.Source == (dkek.Hash{}):
		return refuse(BadRequest, "import without the hash of what was imported")
	case keyType.Symmetric() != (len(i.Mark) == 16) || !keyType.Symmetric() && len(i.Mark) != 0:
		return refuse(BadRequest, "an imported symmetric key has a mark of 16 bytes, and no other key has one")
	case len(i.Wrapped) != 0 && len(i.Wrapped) != len(i.Source):
		return refuse(BadRequest, "the hash of a wrapped key has %d bytes", len(i.Source))
	}
	return nil
}

// findSameKey finds the version that is the same key, even if it is destroyed.
func (v *View) findSameKey(m *Material, i *Imported) (known *Version, name string) {
	known, _ = v.FindVersion(func(known *Version) bool {
		same := len(m.Public) > 0 && bytes.Equal(known.Material.Public, m.Public)
		if known.Imported != nil {
			same = same || known.Imported.Source == i.Source || len(i.Mark) > 0 && bytes.Equal(known.Imported.Mark, i.Mark)
		}
		if !same {
			return false
		}
		key, ok := v.KeyByID(known.Key)
		if ok {
			name = key.Name
		}
		return ok
	}, m.Public, i.Source[:], i.Mark)
	return known, name
}

// KnownKey finds the version that has this public half (DER SubjectPublicKeyInfo),
// even if it is destroyed.
func (v *View) KnownKey(public []byte) (*Version, bool) {
	known, _ := v.findSameKey(&Material{Public: public}, new(Imported))
	return known, known != nil
}
