package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Imports also bring back keys after a failure, which accounts for two special cases in this file:
//
//   - A recovery or restore can lose a version from the state while a device still holds it. Importing
//     that version again is called adopting it. An adopted version counts as the cluster's own.
//   - A rebuild imports the versions of the previous cluster together with their "history": the
//     original creation time (Imported.Created) and the tag of a disabled version (KeyImport.Mark).

// KeyImport is the command that adds a key from outside the cluster, either as a new key or as the
// next version of an existing one. The key arrives as a blob, wrapped under the cluster's DKEK. The
// proposing node has already unwrapped it in its device, wrapped it again and tested it.
//
// Besides the checks of the name, settings and material, these restrictions apply:
//
//   - The caller must be a member or an operator. Otherwise a client that obtained the blob of
//     somebody else's key, for example from a backup, could use that key under a name of its own.
//   - A key that is recognised as an existing version is refused, even if that version is
//     destroyed. Otherwise an old file could undo the destruction.
//   - A version can be added to an existing key only if the key's newest version also came from
//     outside (see [Version.Foreign]). Otherwise one operator could replace a key that has never left
//     the cluster with one that is known outside.
//   - Under dual control or an approval rule, adding a version to an existing key needs approvals (see
//     [View.ImportNeedsApproval]).
type KeyImport struct {
	Name string      `cbor:"1,keyasint"`
	Type hsm.KeyType `cbor:"2,keyasint"`

	// KeySettings are the settings of a new key. They must be zero if the import adds a version to an existing key.
	KeySettings

	// Material contains the blob and the public key, and identifies the importing node and its device.
	Material Material `cbor:"7,keyasint"`

	// Version is the number of the imported version: 1 to create a key, and otherwise the existing
	// key's [Key.Next]. [KeyImportAt] allows other numbers.
	Version uint64 `cbor:"8,keyasint"`

	// Import describes the origin of the key. It is stored as [Version.Imported].
	Import Imported `cbor:"9,keyasint"`

	// Disabled imports the version in the disabled state.
	Disabled bool `cbor:"10,keyasint,omitempty"`

	// Former indicates that Material is wrapped under the former DKEK, the one that a rekey replaced.
	// This happens when the key was quarantined in a device that still has that DKEK. The import then
	// sets [Cluster.RewrapDue], to record that a rewrap under the current DKEK is needed. Since command
	// version 10.
	Former bool `cbor:"11,keyasint,omitempty"`

	// Older indicates that the key was once wrapped under an earlier DKEK, so that whoever has that
	// DKEK may be able to obtain the key. Unlike Former, it describes the key's past and not the blob
	// in Material. See [View.IsOlder]. Since command version 11.
	Older bool `cbor:"12,keyasint,omitempty"`

	// Weak is the known weakness of the key, if its origin recorded one in [Version.Weak].
	// Since command version 11.
	Weak string `cbor:"13,keyasint,omitempty"`

	// Mark is the tag that a program attached to the version when disabling it (see [KeyMarkedState]).
	// Importing the tag lets that program enable the version after a rebuild. Only a rebuilt cluster
	// accepts this field. Since command version 13.
	Mark string `cbor:"14,keyasint,omitempty"`
}

// Imported records the origin of an imported version, so that a second import of the same key can
// be detected. Copies of such a version may exist outside the cluster, and its earlier use is
// unknown.
type Imported struct {
	// Source is the SHA-256 of the blob that was submitted for import. For a key that arrived in
	// plaintext, it is the [ImportedKey.Source] from the ceremony that imported the key. For a device's
	// object that was adopted with a [Permit], it is the [VersionTerms.Source] of that permit.
	Source dkek.Hash `cbor:"1,keyasint"`

	// Mark identifies a symmetric key, which has no public key to be recognised by. It is the key's
	// 16-byte MAC of [ImportCheckMessage]. That message is fixed, so every import of the same key has
	// the same Mark. It is empty for a key pair, and is unrelated to [Version.Mark].
	Mark []byte `cbor:"2,keyasint,omitempty"`

	// Wrapped is the SHA-256 of the ciphertext in a PKCS #11 blob. It is set only if the key arrived in
	// plaintext and is short enough to pass as an HMAC key.
	//
	// Such a blob does not authenticate its key type. Whoever knows the plaintext could relabel the blob
	// as an HMAC key and import it, and would get a second key whose bytes they know. The ciphertext
	// would be the same, so nodes detect the attempt by this hash. Since command version 9.
	Wrapped []byte `cbor:"3,keyasint,omitempty"`

	// Created is the version's creation time in the cluster that this one was rebuilt from, in Unix
	// milliseconds, or 0 for any other import. See [Version.FirstCreated]. Since command version 13.
	Created int64 `cbor:"4,keyasint,omitempty"`
}

// ImportCheckMessage returns the fixed message whose MAC becomes the [Imported.Mark] of an imported
// symmetric key.
func ImportCheckMessage() []byte { return []byte("keycustodian v1 imported key\x00") }

// Kind implements [Body].
func (*KeyImport) Kind() Kind { return KindKeyImport }

// minVersion returns the command version that the optional fields require, or 1 if they require none.
func (b *KeyImport) minVersion() uint64 { return max(b.originMinVersion(), b.Policy.MinVersion()) }

// originMinVersion is like minVersion, but considers only the fields that describe the version's past.
func (b *KeyImport) originMinVersion() uint64 {
	if b.hasHistory() {
		return importHistorySince
	}
	if b.Older || b.Weak != "" {
		return exposureSince
	}
	if b.Former {
		return rekeySince
	}
	if len(b.Import.Wrapped) > 0 {
		return privateImportSince
	}
	return 1
}

func (b *KeyImport) apply(t *txn) (Value, *Error) {
	return b.importVersion(t, b.prepareKeyRow, false /* adopted */)
}

// importVersion checks and stores the imported version, and returns its number. It implements both
// KeyImport and [KeyImportAt], which accept different version numbers.
//
// prepareKeyRow performs the checks that are specific to the command, and returns the key's row as
// it is to be stored. adopted is [KeyImportAt.Adopted].
func (b *KeyImport) importVersion(t *txn, prepareKeyRow func(*txn) (*Key, *Error), adopted bool) (Value, *Error) {
	// The state caches only the results of recent requests. A later retry is recognised by the
	// version that the request created.
	if created, ok := t.VersionByRequest(t.command.Request); ok && created.N == b.Version {
		if key, ok := t.KeyByID(created.Key); ok && key.Name == b.Name {
			return Value{Number: created.N}, nil
		}
	}

	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	// prepareKeyRow validates b.Material. With this flag, it expects a blob under the former DKEK.
	t.importsFormerBlob = b.Former
	key, err := prepareKeyRow(t)
	if err != nil {
		return Value{}, err
	}
	if err := b.Import.validate(b.Type); err != nil {
		return Value{}, err
	}
	if err := validateText("weakness", b.Weak, MaxShortTextLen); err != nil {
		return Value{}, err
	}
	if err := b.validateHistory(t); err != nil {
		return Value{}, err
	}
	if duplicate, name := t.findSameKey(&b.Material, &b.Import); duplicate != nil {
		return Value{}, refuse(Exists,
			"this key already exists as %s, which is %s: a key cannot be imported again, even after it is destroyed",
			versionName(name, duplicate.N), duplicate.State)
	}
	if err := t.checkRequestUnused(); err != nil {
		return Value{}, err
	}

	t.putRow(key)
	b.storeVersion(t, key, adopted)
	b.auditImport(t, key, adopted)
	return Value{Number: b.Version}, nil
}

// storeVersion adds the imported version to key, and updates the rows that depend on it.
func (b *KeyImport) storeVersion(t *txn, key *Key, adopted bool) {
	version := &Version{
		Key:      key.ID,
		N:        b.Version,
		State:    Enabled,
		Request:  t.command.Request,
		Created:  t.now,
		Material: b.Material,
		Imported: &b.Import,
		Adopted:  adopted,
		Weak:     b.Weak,
		Mark:     b.Mark,
		Born:     b.earliestKCV(t, adopted),
	}
	if b.Disabled {
		version.State = Disabled
	}

	if b.Former {
		t.updateCluster(func(c *Cluster) { c.RewrapDue = true })
	}
	t.putRow(version)
	t.addCoverage(version.Ref(), b.Material.Maker) // the importing device holds the version
	if b.Version == key.Newest {
		t.restartSchedule(key.ID) // the next automatic rotation counts from now
	}
}

// earliestKCV returns the value for [Version.Born]: the check value of the first DKEK that may have
// wrapped the version. It shows whether an old DKEK can still expose the key. The result is normally
// zero, which stands for the DKEK of b.Material.
func (b *KeyImport) earliestKCV(t *txn, adopted bool) dkek.KCV {
	if b.Older {
		return unknownOlderKCV // a placeholder, because the command does not name that DKEK
	}
	if !adopted || b.Former {
		return dkek.KCV{}
	}
	// An adopted version existed in this cluster before it was lost, possibly before the last rekey.
	sharing, _ := t.ProvenSharing() // Material.validate has checked that it exists
	if formerDKEK := sharing.Plan.Former; formerDKEK != nil {
		return formerDKEK.KCV
	}
	return dkek.KCV{}
}

// auditImport adds the audit record of the import.
func (b *KeyImport) auditImport(t *txn, key *Key, adopted bool) {
	detail := string(b.Type)
	if b.Disabled {
		detail += ", disabled"
	}
	if adopted {
		detail += ", adopted"
	}
	attrs := b.Material.auditAttrs().
		with("source", b.Import.Source.String()).
		with("older", valueIf(b.Older, "true")).
		with("weak", b.Weak)
	t.audit("key import", versionName(b.Name, b.Version), detail, attrs, t.keyAttrs(key))
}

// prepareKeyRow checks that b can create its key or become the key's next version, and returns the
// key's row as it will be after the import. It does not store the row.
func (b *KeyImport) prepareKeyRow(t *txn) (*Key, *Error) {
	if b.Version == 1 {
		return b.prepareNewKeyRow(t)
	}

	key, ok := t.Key(b.Name)
	if !ok {
		return nil, refuse(NotFound, "key %.128s does not exist: import its first version first", b.Name)
	}
	if err := b.checkMatchesKey(key); err != nil {
		return nil, err
	}
	if b.Version != key.Next() {
		return nil, refuse(WrongState, "versions must be imported in order: the next version of key %s is %d",
			b.Name, key.Next())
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

	updated := *key
	updated.Newest = b.Version
	return &updated, nil
}

// checkMatchesKey checks that b has the type of the existing key to which it adds a version, and
// carries none of the settings that are meant for a new key.
func (b *KeyImport) checkMatchesKey(key *Key) *Error {
	switch {
	case b.HasSettings():
		return refuse(BadRequest,
			"usage, labels and policy cannot be specified when importing a version into an existing key")
	case b.Type != key.Type:
		return refuse(BadRequest, "key %s is of type %s, not %.40s", b.Name, key.Type, b.Type)
	}
	return nil
}

// checkImportAsNewest checks that an imported version may become the newest version of key. The key
// must not be deleted, and its current newest version must itself come from outside the cluster.
func (v *View) checkImportAsNewest(key *Key) *Error {
	newest, ok := v.Version(key.ID, key.Newest)
	switch {
	case !ok || !v.TakesVersions(key):
		return refuse(WrongState, "key %s is deleted", key.Name)
	case !newest.Foreign(): // it is the cluster's own: generated here, or lost and imported back
		return refuse(WrongState,
			"%s was generated in this cluster, and an import cannot replace it: import the key under a new name",
			versionName(key.Name, key.Newest))
	}
	return nil
}

// prepareNewKeyRow checks the name, settings and material of a new key as [KeyCreate] does, and
// returns the key's row. It does not store the row.
func (b *KeyImport) prepareNewKeyRow(t *txn) (*Key, *Error) {
	create := NewKeyCreate(b.Name, b.Type, b.KeySettings)
	create.Material = b.Material
	if err := create.validate(t); err != nil {
		return nil, err
	}
	if existing, ok := t.Key(b.Name); ok {
		return nil, refuse(Exists, "key %s already exists (created by request %v), and key names cannot be reused",
			b.Name, existing.ID)
	}
	if err := t.keyQuota().checkCapacity(); err != nil {
		return nil, err
	}
	key := create.NewKey(t.command.Request)
	key.Created = cmp.Or(b.Import.Created, t.now)
	return key, nil
}

// validate checks that i has the fields that a key of the given type requires, with the right
// lengths.
func (i *Imported) validate(keyType hsm.KeyType) *Error {
	markSize := 0
	if keyType.Symmetric() {
		markSize = keyCheckMACSize
	}
	switch {
	case i.Source == (dkek.Hash{}):
		return refuse(BadRequest, "invalid import: the hash of the imported data is missing")
	case len(i.Mark) != markSize:
		return refuse(BadRequest,
			"invalid import: a symmetric key must have a 16-byte identifying MAC, and other keys must have none")
	case len(i.Wrapped) != 0 && len(i.Wrapped) != sha256.Size:
		return refuse(BadRequest, "invalid import: the hash of a wrapped key must be %d bytes long", sha256.Size)
	}
	return nil
}

// findSameKey returns a version, destroyed or not, that is recognisably the same key as the one
// with the given material and origin, and the name of that version's key. It returns nil if there
// is none.
//
// It cannot recognise a symmetric key that the cluster generated, because such a version has neither a
// public key nor an [Imported] record. The importing node detects those duplicates itself, by computing
// MACs in its device.
func (v *View) findSameKey(material *Material, origin *Imported) (found *Version, keyName string) {
	match := func(candidate *Version) bool {
		if !candidate.isSameKeyAs(material, origin) {
			return false
		}
		_, keyExists := v.KeyByID(candidate.Key)
		return keyExists
	}
	// FindVersion uses the three byte strings to preselect candidates cheaply, and match then decides.
	found, ok := v.FindVersion(match, material.Public, origin.Source[:], origin.Mark)
	if !ok {
		return nil, ""
	}
	key, _ := v.KeyByID(found.Key) // match has checked that it exists
	return found, key.Name
}

// isSameKeyAs reports whether v has the same public key as material, or was imported with the same
// Source or Mark as origin.
func (v *Version) isSameKeyAs(material *Material, origin *Imported) bool {
	if len(material.Public) > 0 && bytes.Equal(v.Material.Public, material.Public) {
		return true
	}
	if v.Imported == nil {
		return false
	}
	sameMark := len(origin.Mark) > 0 && bytes.Equal(v.Imported.Mark, origin.Mark)
	return v.Imported.Source == origin.Source || sameMark
}

// KnownKey returns the version with the given public key (a DER SubjectPublicKeyInfo), even if that
// version is destroyed. The boolean reports whether there is one.
func (v *View) KnownKey(public []byte) (*Version, bool) {
	// An empty origin matches no version, so only the public key is compared.
	version, _ := v.findSameKey(&Material{Public: public}, new(Imported))
	return version, version != nil
}
