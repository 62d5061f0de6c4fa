package keys

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// An import creates a key version from a blob, which is a key wrapped under the cluster's DKEK. This
// node's device unwraps the blob. From there on, the key is treated like a generated one: it is wrapped
// again, proven and committed (see create_version.go).
//
// Two other ways of adding a version also use the code in this file. One is the import of a plaintext
// key, which the node first wraps itself (see private_import.go). The other is adoption, which turns a
// quarantined object in a device into a key version (see adopt.go). That object may be a lost version:
// one that belonged to the cluster until a restore or recovery dropped it from the state.
//
// What a file claims about its key is not authenticated. It is used to refuse an import early, and is
// compared with the key after unwrapping.
//
// A key that is recognised as an existing version, even a destroyed one, is refused. Otherwise an old
// file could bring back a destroyed key, or give a key a second name to which its approval rule does
// not apply.

// ImportSpec describes an import.
type ImportSpec struct {
	// Spec describes the key. Type may be empty if the file specifies it. If the import adds a version
	// to an existing key, only Name, Type and RequestID may be set. RotateEvery must always be zero.
	Spec

	// File is the output of "sc-hsm-tool --wrap-key", or a bare blob, without that format's metadata.
	File []byte

	// Version is the number that the imported version gets. To create a new key, pass 0 or 1, both of
	// which yield version 1. To add a version to an existing key, pass that key's next version number.
	// KeepNumber relaxes these rules.
	Version uint64

	// Disabled imports the version in the disabled state.
	Disabled bool

	// KeepNumber lets a version keep the number that it had at its origin, so Version need not be the
	// key's next number. It must still be unused. If the key does not exist, the import creates it.
	KeepNumber bool

	// Reserved makes later rotations skip the version numbers up to and including it. It requires
	// KeepNumber.
	Reserved uint64

	// Older records that an earlier DKEK once wrapped the key, so that whoever has that DKEK may be
	// able to obtain the key.
	Older bool

	// Weak records why the key can be guessed. It is empty if no weakness is known.
	Weak string

	// Created and Mark preserve a version's history across a rebuild. See [fsm.Imported.Created] and
	// [fsm.KeyImport.Mark].
	Created int64
	Mark    string

	// WrappedHash is the version's [fsm.Imported.Wrapped] in the backup that it comes from.
	WrappedHash []byte

	// isLostVersion is set when an adoption returns a lost version to the key that it belonged to. It is
	// false for the adoption of any other object.
	isLostVersion bool
}

// An importSource is the origin of an imported key. A nil *importSource stands for a generated key.
type importSource struct {
	file *keyfile.Key
	hash dkek.Hash // identifies what was imported; becomes fsm.Imported.Source

	created     int64  // becomes fsm.Imported.Created
	wrappedHash []byte // see ImportSpec.WrappedHash

	// importMAC identifies a symmetric key: it is the key's MAC of a fixed message. It is set by
	// computeAndCheckImportMAC once the key is in the device, and is stored as fsm.Imported.Mark.
	importMAC []byte

	wasPlaintext    bool // the key arrived unwrapped, so an operator knows it
	underFormerDKEK bool // the key is being adopted from a device that still has the DKEK from before a rekey
}

// isUnderFormerDKEK reports whether the key is imported under the former DKEK. s may be nil.
func (s *importSource) isUnderFormerDKEK() bool { return s != nil && s.underFormerDKEK }

// newFileSource returns the source for a key that arrived already wrapped.
func newFileSource(file *keyfile.Key) *importSource {
	return &importSource{file: file, hash: sha256.Sum256(file.Blob)}
}

// ImportKey imports the wrapped key in spec.File, with the same guarantees as [Keys.Create], and
// returns the number of the new version. The caller must be an operator or the host program.
//
// If the file contains a certificate, ImportKey tries to store that too. The import succeeds even if
// the certificate is not stored.
func (k *Keys) ImportKey(ctx context.Context, caller local.Caller, spec ImportSpec) (uint64, error) {
	if err := k.CheckReady(); err != nil {
		return 0, err
	}
	file, err := keyfile.Read(spec.File)
	if err != nil {
		return 0, operr.Wrap(local.BadRequest("%v", err), "import key")
	}
	source := newFileSource(file)
	source.created, source.wrappedHash = spec.Created, spec.WrappedHash
	plan, err := k.planImport(ctx, caller, spec, source)
	if err != nil {
		return 0, operr.Wrap(err, "import key")
	}
	version, err := k.createVersion(ctx, plan)
	if err != nil {
		return 0, operr.Wrap(err, "import key %s", spec.Name)
	}
	if err := k.storeImportedCertificate(ctx, caller, version, file.Certificate); err != nil {
		k.node.Logger().Warn("keys: the certificate of an imported key is not stored", "key", spec.Name, "reason", err)
	}
	return version.N, nil
}

// planImport performs the checks that are possible before the key is unwrapped, and returns the
// [versionPlan] for the import. It takes the key from source, and ignores spec.File.
func (k *Keys) planImport(
	ctx context.Context, caller local.Caller, spec ImportSpec, source *importSource,
) (plan *versionPlan, err error) {
	if spec.RotateEvery != 0 {
		return nil, local.BadRequest("an import takes no schedule: set it afterwards")
	}
	file := source.file
	if spec.Type, err = resolveImportType(file, spec.Type); err != nil {
		return nil, err
	}
	if spec.RequestID == (fsm.RequestID{}) {
		spec.RequestID = local.NewRequestID()
	}
	view, err := k.node.LatestView(ctx) // another node may just have imported the preceding version
	if err != nil {
		return nil, err
	}
	if err := requireOperatorOrHost(view, caller, "imports"); err != nil {
		return nil, err
	}
	if err := k.awaitImportSupport(ctx, spec); err != nil {
		return nil, err
	}

	spec.Labels = labelsWithIdentity(view, spec, file)
	if plan, err = k.planImportTarget(view, caller, spec); err != nil {
		return nil, err
	}
	plan.source = source
	if _, isRetry := view.VersionByRequest(spec.RequestID); isRetry {
		// The request has been committed. The checks below would reject its own version as a duplicate.
		return plan, nil
	}

	if err := checkImportable(view, source); err != nil {
		return nil, err
	}
	// A restore may have dropped a version from the state, so that checkImportable does not recognise it.
	// If its key has an approval rule, an import under another name would bypass that rule. This node
	// records on its own disk which versions belong to such keys, and FindVersionOwner searches that
	// record.
	public, _ := device.MarshalPublicKey(file.Public) // nil if the file has no public key
	candidate := &fsm.Version{Material: fsm.Material{Public: public, Blob: file.Blob}}
	if pinnedName, ok := k.rules.FindVersionOwner(candidate); ok && pinnedName != spec.Name {
		return nil, ruleBoundNameError(pinnedName)
	}

	// Stored ciphertexts may still refer to a lost version, so a different key must not take its name and
	// number. The hash of the public key lets the check recognise an import of the lost version itself.
	// If public is nil, the hash matches no lost version.
	if !spec.isLostVersion {
		if err := k.checkLostVersionConflict(ctx, view, plan, sha256.Sum256(public)); err != nil {
			return nil, err
		}
	}
	return plan, k.checkAESSizeKnown(view, file)
}

// awaitImportSupport waits until the cluster's command version supports imports, and each of the
// features that spec uses.
func (k *Keys) awaitImportSupport(ctx context.Context, spec ImportSpec) error {
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyImport, "an import of a key"); err != nil {
		return err
	}
	if err := k.node.AwaitKeyNameSupport(ctx, spec.Name); err != nil {
		return err
	}
	if err := k.awaitKeyTypeSupport(ctx, spec.Type); err != nil {
		return err
	}
	if spec.KeepNumber {
		if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyImportAt, "versions under their own numbers"); err != nil {
			return err
		}
	}
	if spec.Created != 0 || spec.Mark != "" || len(spec.WrappedHash) > 0 {
		return k.node.AwaitCommandVersion(ctx, fsm.ImportHistorySince, "an import with a creation time, mark or hash")
	}
	if spec.Older || spec.Weak != "" {
		return k.node.AwaitCommandVersion(ctx, fsm.ExposureSince, "an import of a version as older or weak")
	}
	return nil
}

// ruleBoundNameError returns the error for an attempt to give a different name to a version of the
// named key, which has an approval rule.
func ruleBoundNameError(name string) error {
	return &fsm.Error{
		Code: fsm.NotAllowed,
		Message: fmt.Sprintf("this is a version of key %s, which needs approvals: it comes back under that name only",
			name),
	}
}

// resolveImportType returns the type of the key in file. A bare blob may reveal only the family of its
// key, such as RSA, in which case the caller must request a type. It is an error if the requested type
// contradicts the file.
func resolveImportType(file *keyfile.Key, requested hsm.KeyType) (hsm.KeyType, error) {
	switch {
	case requested == "" && file.Type == "":
		return "", local.BadRequest("the file does not say which type of key of %s it holds: give it", file.Family)
	case requested == "":
		return file.Type, nil
	case !file.MayHold(requested):
		actual := string(file.Type)
		if actual == "" {
			actual = string(file.Family)
		}
		return "", local.BadRequest("the file holds a key of %s, not of type %.40s", actual, requested)
	}
	return requested, nil
}

// requireOperatorOrHost returns an error unless caller is an operator or the host program. action is
// the verb for the error message, "imports" or "exports".
//
// Permission to create keys is not enough for an import. A client that obtained a blob, for example
// from a backup, could otherwise use that key under a name of its own. The host program gains nothing
// that way, because its permissions already cover all names.
func requireOperatorOrHost(view *fsm.View, caller local.Caller, action string) error {
	if caller.Kind == local.CallerSelf { // the host program
		return nil
	}
	if _, ok := view.Operator(caller.Fingerprint); ok && caller.Kind == local.CallerOperator {
		return nil
	}
	return &fsm.Error{Code: fsm.NotAllowed, Message: "only an operator " + action + " keys"}
}

// planImportTarget returns the plan for the version that spec asks for: one with a freely chosen
// number, the next version of an existing key, or the first version of a new key. The caller must set
// the plan's source before its buildCommand is called.
func (k *Keys) planImportTarget(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	switch {
	case spec.KeepNumber:
		return k.planImportAtNumber(view, caller, spec)
	case spec.Reserved != 0:
		return nil, local.BadRequest("numbers are reserved only by an import that keeps its number")
	case spec.Version > 1:
		return k.planImportAsNext(view, caller, spec)
	}

	body := spec.createCommand()
	plan := spec.firstVersionPlan(caller, &body)
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		return &fsm.KeyImport{
			Name:     body.Name,
			Type:     body.Type,
			Usage:    body.Usage,
			Labels:   body.Labels,
			Policy:   body.Policy,
			Legacy:   body.Legacy,
			Material: material,
			Version:  1,
			Import:   plan.source.importRecord(material),
			Disabled: spec.Disabled,
			Former:   plan.source.underFormerDKEK,
			Older:    spec.Older,
			Weak:     spec.Weak,
			Mark:     spec.Mark,
		}
	}
	return plan, k.checkCanCreate(view, plan, &body)
}

// planImportAtNumber plans an import under the number spec.Version, which must be unused. The import
// creates the key if it does not exist.
func (k *Keys) planImportAtNumber(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	body := spec.createCommand()
	plan := spec.firstVersionPlan(caller, &body)
	plan.number = spec.Version
	key, exists := view.Key(spec.Name)
	if exists {
		plan.key = *key
		// Undo the default usage that createCommand filled in: an existing key accepts no settings.
		body.Usage = spec.Usage
	} else if err := k.checkCanCreate(view, plan, &body); err != nil {
		return nil, err
	}

	// A KeyImportAt command wraps an ordinary KeyImport in its field Import. The template has all that is
	// known before the key is unwrapped, and buildCommand adds the rest.
	template := fsm.KeyImportAt{
		Reserved: spec.Reserved,
		Adopted:  spec.isLostVersion, // the command uses this word only for the return of a lost version
		Import: fsm.KeyImport{
			Name:     body.Name,
			Type:     body.Type,
			Usage:    body.Usage,
			Labels:   body.Labels,
			Policy:   body.Policy,
			Legacy:   body.Legacy,
			Version:  spec.Version,
			Disabled: spec.Disabled,
			Older:    spec.Older,
			Weak:     spec.Weak,
			Mark:     spec.Mark,
		},
	}
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		command := template
		command.Import.Material = material
		command.Import.Import = plan.source.importRecord(material) // the inner Import is the key's origin
		command.Import.Former = plan.source.underFormerDKEK
		return &command
	}
	if _, isRetry := view.VersionByRequest(spec.RequestID); isRetry {
		return plan, nil // an earlier attempt at this request has taken the number
	}
	// FreeNumber changes nothing. It returns an error unless the import may take the number.
	return plan, view.FreeNumber(&template)
}

// planImportAsNext plans an import as the next version of an existing key.
func (k *Keys) planImportAsNext(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	key, newest, err := FindVersion(view, spec.Name)
	if err != nil {
		return nil, err
	}
	_, isRetry := view.VersionByRequest(spec.RequestID)
	hasPolicy := spec.Copies != 0 || len(spec.Clients) > 0
	hasKeySettings := spec.Usage != 0 || len(spec.Labels) > 0 || hasPolicy || spec.Legacy
	switch {
	case spec.Name != key.Name:
		return nil, local.BadRequest("give the name of the key without a version, and the version separately")
	case hasKeySettings:
		return nil, local.BadRequest(
			"usage, labels, copies, clients and legacy are set for a whole key: a further version has those of %s",
			key.Name)
	case spec.Type != key.Type:
		return nil, local.BadRequest("key %s is of type %s, the file's of type %s", key.Name, key.Type, spec.Type)
	case !isRetry && spec.Version != key.Next():
		return nil, &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("the next version of key %s is %d, not %d", key.Name, key.Next(), spec.Version),
		}
	case !isRetry && !view.TakesVersions(key): // the key accepts no new versions, because of a deletion
		return nil, newestDeletedError(view, key, newest)
	case !isRetry && !newest.Foreign():
		// The newest version does not come from outside the cluster. A single operator must not be able
		// to supersede it with a key that is known outside.
		return nil, &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("%s@%d was made in this cluster, and an import cannot replace it: "+
				"import the key under a name of its own", key.Name, newest.N),
		}
	}

	plan := &versionPlan{caller: caller, requestID: spec.RequestID, key: *key, number: spec.Version}
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		return &fsm.KeyImport{
			Name:     key.Name,
			Type:     key.Type,
			Material: material,
			Version:  spec.Version,
			Import:   plan.source.importRecord(material),
			Disabled: spec.Disabled,
			Former:   plan.source.underFormerDKEK,
			Older:    spec.Older,
			Weak:     spec.Weak,
			Mark:     spec.Mark,
		}
	}
	return plan, nil
}

// checkImportable checks that the source is wrapped under the current DKEK, unless underFormerDKEK is
// set, and that it is not recognisable as a version in view, even a destroyed one.
func checkImportable(view *fsm.View, source *importSource) error {
	file := source.file
	proven, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if source.wasPlaintext && view.IsFormer(dkek.KCV(file.KCV)) {
		// This node wrapped the key itself, under a DKEK that a rekey has replaced.
		return &fsm.Error{
			Code:    fsm.Conflict,
			Message: "the DKEK was replaced meanwhile: import the key again, at a node that has the new one",
		}
	}
	if kcv := dkek.KCV(file.KCV); kcv != proven.KCV && !source.underFormerDKEK {
		return &fsm.Error{
			Code: fsm.Conflict,
			Message: fmt.Sprintf("the key is wrapped under a DKEK with check value %v, the cluster's is %v: "+
				"only a device that has the other DKEK unwraps it", kcv, proven.KCV),
		}
	}
	duplicate, ok := findVersionByFile(view, file)
	if !ok {
		return nil
	}
	return duplicateKeyError(view, duplicate)
}

// checkAESSizeKnown guards against importing an AES key under the wrong size, after which no software
// device could load it. A bare blob may not show whether its key has 192 or 256 bits, and a card
// cannot tell either. So if this node's device is hardware and another member's device can tell, the
// import is refused with the advice to use that member.
//
// A file that specifies its type is trusted. That leaves operators a way to import the key if the
// other member's report about its device is stale or false.
func (k *Keys) checkAESSizeKnown(view *fsm.View, file *keyfile.Key) error {
	d := k.device
	if file.Type != "" || file.Family != hsm.FamilyAES || !d.IsHardware() {
		return nil
	}
	var capable []string
	for _, m := range local.SortedMembers(view) {
		if m.Device != nil && devicekind.Named(m.Device.Kind).DetectsAESSize && m.Device.KCV == dkek.KCV(file.KCV) {
			capable = append(capable, m.Name)
		}
	}
	if len(capable) == 0 {
		return nil
	}
	return local.BadRequest(
		"device %s cannot tell aes-192 from aes-256 in a bare blob, the devices of %s can: import it there; "+
			"or if they are not available, and you are certain of the type, "+
			"import it with nodectl key import --trust-type",
		d.Serial(), strings.Join(capable, ", "))
}

// duplicateKeyError returns the error for an attempt to import the same key as an existing version.
func duplicateKeyError(view *fsm.View, existing *fsm.Version) error {
	name := existing.Key.String()
	if key, ok := view.KeyByID(existing.Key); ok {
		name = key.Name
	}
	return &fsm.Error{
		Code: fsm.Exists,
		Message: fmt.Sprintf(
			"this key is %s@%d, which is %s: a key is imported once, and one that was destroyed stays destroyed",
			name, existing.N, existing.State),
	}
}

// findVersionByFile returns a version that is the same key as the one in file, as far as that can be
// determined without unwrapping it. It compares public keys if the file has one, and blobs otherwise.
func findVersionByFile(view *fsm.View, file *keyfile.Key) (*fsm.Version, bool) {
	// First, detect a relabelled blob. A PKCS #11 blob does not authenticate its key type. An operator
	// who has imported a plaintext key could take its blob, change the type to HMAC, and import the
	// result. They would get a second key whose bytes they know, without the approvals that a plaintext
	// import needs.
	//
	// Relabelling leaves the ciphertext in the blob unchanged. A plaintext import therefore stores the
	// hash of that ciphertext, in the field Imported.Wrapped. ShortKeyHash computes this hash. It returns
	// nil unless the blob is a PKCS #11 blob whose key is short enough to pass as an HMAC key.
	if ciphertextHash := keyblob.ShortKeyHash(file.Blob); ciphertextHash != nil {
		// ImportedWith searches an index of imported versions by any identifying value. It may also yield
		// unrelated versions, so each result is checked.
		for version := range view.ImportedWith(ciphertextHash) {
			if bytes.Equal(version.Imported.Wrapped, ciphertextHash) {
				return version, true
			}
		}
	}

	if der, err := device.MarshalPublicKey(file.Public); err == nil && der != nil {
		return view.KnownKey(der) // the version with this public key
	}
	// FindVersion uses its second argument to narrow the search, and hasSameBlob decides.
	hasSameBlob := func(v *fsm.Version) bool { return bytes.Equal(v.BlobUnder(dkek.KCV(file.KCV)), file.Blob) }
	return view.FindVersion(hasSameBlob, file.Blob)
}

// importRecord returns the description of the source that is stored with the imported version.
func (s *importSource) importRecord(material fsm.Material) fsm.Imported {
	record := fsm.Imported{Source: s.hash, Mark: s.importMAC, Created: s.created}
	if s.wasPlaintext {
		record.Wrapped = keyblob.ShortKeyHash(material.Blob) // for findVersionByFile
	} else if len(s.wrappedHash) > 0 {
		// Use the hash of the newest PKCS #11 blob. If a device converts the key to another format, that blob
		// still exists in a backup.
		record.Wrapped = s.wrappedHash
		for _, blob := range [][]byte{s.file.Blob, material.Blob} {
			if hash := keyblob.ShortKeyHash(blob); hash != nil {
				record.Wrapped = hash
			}
		}
	}
	return record
}

// matchesVersion reports whether version was imported from s. If s is nil, it reports whether version
// was generated rather than imported.
func (s *importSource) matchesVersion(version *fsm.Version) bool {
	if s == nil {
		return version.Imported == nil
	}
	return version.Imported != nil && version.Imported.Source == s.hash
}

// explainUnwrapError converts the device's error from unwrapping the source into an error for the
// caller. A bad blob and a wrong DKEK are reported as faults of the request, not of the device.
func (s *importSource) explainUnwrapError(err error) error {
	switch {
	case errors.Is(err, hsm.ErrBadBlob):
		return local.BadRequest("the device refuses the blob in the file: %v", err)
	case errors.Is(err, hsm.ErrWrongDKEK):
		return &fsm.Error{Code: fsm.Conflict, Message: err.Error()}
	}
	return fmt.Errorf("unwrap: %w", err)
}

// checkMatchesObject checks that the unwrapped object has the expected type and, if the file specifies
// a public key, that public key.
func (s *importSource) checkMatchesObject(object hsm.Object, wantType hsm.KeyType) error {
	if expected, ok := s.file.Public.(interface{ Equal(crypto.PublicKey) bool }); ok && !expected.Equal(object.Public) {
		return local.BadRequest("the certificate in the file is for another key than the blob")
	}
	if object.Type != wantType {
		return local.BadRequest("the file's key is of type %s, not %s", object.Type, wantType)
	}
	return nil
}

// computeAndCheckImportMAC sets plan.source.importMAC for the symmetric key that was unwrapped into
// slot, and returns an error if the cluster has or had the same key. It does nothing for a key pair.
//
// A symmetric key has no public key, and the same key can be wrapped into different blobs. The state
// therefore stores a MAC made with each symmetric version, and retains it even after the version is
// destroyed. If the new key yields the same MAC for the same message, it is the same key. The device
// computes these MACs in ComputeCheckValue. They are unrelated to the check value of the DKEK.
//
// A version that the plan's own request created does not count as a duplicate.
func (k *Keys) computeAndCheckImportMAC(ctx context.Context, plan *versionPlan, slot hsm.Slot) (err error) {
	if !plan.key.Type.Symmetric() {
		return nil
	}

	// Compare with the imported versions. Their MACs (Imported.Mark) are all of the same fixed message,
	// so the device has to compute only one. ImportedWith yields candidates, which must be checked.
	plan.source.importMAC, err = k.device.ComputeCheckValue(ctx, slot, plan.key.Type, fsm.ImportCheckMessage())
	if err != nil {
		return fmt.Errorf("compare with the imported keys: %w", err)
	}
	view := k.node.View()
	for version := range view.ImportedWith(plan.source.importMAC) {
		if version.Request != plan.requestID && bytes.Equal(version.Imported.Mark, plan.source.importMAC) {
			return duplicateKeyError(view, version)
		}
	}

	// Compare with the generated versions. Each has a MAC (Material.Check) of a different message, so the
	// device has to compute one for each version. A key pair has no such MAC.
	for version := range view.GeneratedVersions() {
		if len(version.Material.Check) == 0 || version.Request == plan.requestID {
			continue
		}
		mac, err := k.device.ComputeCheckValue(ctx, slot, plan.key.Type, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return fmt.Errorf("compare with %v@%d: %w", version.Key, version.N, err)
		}
		if bytes.Equal(mac, version.Material.Check) {
			return duplicateKeyError(view, version)
		}
	}
	return nil
}
