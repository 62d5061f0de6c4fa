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

// ImportSpec says which key is imported, and as what.
type ImportSpec struct {
	Spec            // for a first version; for a further one only Name, Type and RequestID
	File     []byte // of sc-hsm-tool --wrap-key, or a bare blob, wrapped under the cluster's DKEK
	Version  uint64 // 0 or 1 makes a new key, another number is the next version of Name
	Disabled bool   // nobody can use it before it is enabled
	// KeepNumber lets Version be any number that is free, also for a new key. Rotations then go on
	// above Reserved.
	KeepNumber    bool
	Reserved      uint64
	Older         bool // see fsm.KeyImport
	Weak          string
	isLostVersion bool // it is a lost version of this key
}

// importSource is where an imported key comes from.
type importSource struct {
	file            *keyfile.Key
	hash            dkek.Hash // see fsm.Imported.Source
	importMAC       []byte    // of a symmetric key, once it is in the device: see fsm.Imported
	wasPlaintext    bool      // it came in the clear, so an operator knows it
	underFormerDKEK bool      // it is adopted in a device that has the former DKEK
}

// isUnderFormerDKEK is false for nil, which is a new key.
func (s *importSource) isUnderFormerDKEK() bool { return s != nil && s.underFormerDKEK }

// newFileSource returns the source of a key that was handed in wrapped.
func newFileSource(file *keyfile.Key) *importSource {
	return &importSource{file: file, hash: sha256.Sum256(file.Blob)}
}

// ImportKey imports a key that was made elsewhere and wrapped under the cluster's DKEK. This
// node's device unwraps it and wraps it again. Then it is proven, committed and loaded by other
// devices like a new key. ImportKey returns the number of the version.
func (k *Keys) ImportKey(ctx context.Context, caller local.Caller, spec ImportSpec) (uint64, error) {
	if err := k.CheckReady(); err != nil {
		return 0, err
	}
	file, err := keyfile.Read(spec.File)
	if err != nil {
		return 0, operr.Wrap(local.BadRequest("%v", err), "import key")
	}
	m, err := k.planImport(ctx, caller, spec, newFileSource(file))
	if err != nil {
		return 0, operr.Wrap(err, "import key")
	}
	version, err := k.createVersion(ctx, m)
	if err != nil {
		return 0, operr.Wrap(err, "import key %s", spec.Name)
	}
	if err := k.storeImportedCertificate(ctx, caller, version, file.Certificate); err != nil { // the answer shows it
		k.node.Logger().Warn("keys: the certificate of an imported key is not stored", "key", spec.Name, "reason", err)
	}
	return version.N, nil
}

// planImport checks an import before the device does any work for it. It does not read spec.File.
func (k *Keys) planImport(ctx context.Context, caller local.Caller, spec ImportSpec, from *importSource) (m *versionPlan, err error) {
	if spec.RotateEvery != 0 {
		return nil, local.BadRequest("an import takes no schedule: set it afterwards")
	}
	file := from.file
	if spec.Type, err = resolveImportType(file, spec.Type); err != nil {
		return nil, err
	}
	if spec.RequestID == (fsm.RequestID{}) {
		spec.RequestID = local.NewRequestID()
	}
	view, err := k.node.LatestView(ctx) // which has the version before this one
	if err != nil {
		return nil, err
	}
	if err := requireOperatorOrHost(view, caller, "imports"); err != nil {
		return nil, err
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyImport, "an import of a key"); err != nil {
		return nil, err
	}
	if err := k.node.AwaitKeyNameSupport(ctx, spec.Name); err != nil {
		return nil, err
	}
	if err := k.awaitKeyTypeSupport(ctx, spec.Type); err != nil {
		return nil, err
	}
	if spec.KeepNumber {
		if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyImportAt, "versions under their own numbers"); err != nil {
			return nil, err
		}
	}
	if spec.Older || spec.Weak != "" {
		if err := k.node.AwaitCommandVersion(ctx, fsm.ExposureSince, "an import of a version as older or weak"); err != nil {
			return nil, err
		}
	}
	if m, err = k.planImportTarget(view, caller, spec); err != nil {
		return nil, err
	}
	m.source = from
	if _, repeated := view.VersionByRequest(spec.RequestID); repeated {
		return m, nil // whatever its state is
	}
	if err := checkImportable(view, from); err != nil {
		return nil, err
	}
	public, _ := device.MarshalPublicKey(file.Public) // nil if the file does not say it
	if owner, ok := k.rules.FindVersionOwner(&fsm.Version{Material: fsm.Material{Public: public, Blob: file.Blob}}); ok && owner != spec.Name {
		return nil, ruleBoundNameError(owner)
	}
	if !spec.isLostVersion {
		if err := k.checkLostVersionConflict(ctx, view, m, sha256.Sum256(public)); err != nil {
			return nil, err
		}
	}
	return m, k.checkAESSizeKnown(view, file)
}

func ruleBoundNameError(name string) error {
	return &fsm.Error{
		Code:    fsm.NotAllowed,
		Message: fmt.Sprintf("this is a version of key %s, which needs approvals: it comes back under that name only", name),
	}
}

// resolveImportType returns the key's type: what the file says, or what the caller has given.
func resolveImportType(file *keyfile.Key, given hsm.KeyType) (hsm.KeyType, error) {
	switch {
	case given == "" && file.Type == "":
		return "", local.BadRequest("the file does not say which type of key of %s it holds: give it", file.Family)
	case given == "":
		return file.Type, nil
	case given.Family() != file.Family || file.Type != "" && given != file.Type:
		what := string(file.Type)
		if what == "" {
			what = string(file.Family)
		}
		return "", local.BadRequest("the file holds a key of %s, not of type %.40s", what, given)
	}
	return given, nil
}

// requireOperatorOrHost requires that the caller is an operator, or the program that embeds this node, which
// may use every key anyway. The right to create keys is not enough for an import: a client that
// has a blob, for example from a backup, could use that key under a name of its own.
func requireOperatorOrHost(view *fsm.View, caller local.Caller, what string) error {
	if caller.Kind == local.CallerSelf {
		return nil
	}
	if _, ok := view.Operator(caller.Fingerprint); ok && caller.Kind == local.CallerOperator {
		return nil
	}
	return &fsm.Error{Code: fsm.NotAllowed, Message: "only an operator " + what + " keys"}
}

// planImportTarget describes the key or version that the import makes.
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
	m := spec.firstVersionPlan(caller, &body)
	m.buildCommand = func(material fsm.Material) fsm.Body {
		return &fsm.KeyImport{
			Name: body.Name, Type: body.Type, Usage: body.Usage, Labels: body.Labels, Policy: body.Policy, Legacy: body.Legacy,
			Material: material, Version: 1, Import: m.source.importRecord(material), Disabled: spec.Disabled, Former: m.source.underFormerDKEK,
			Older: spec.Older, Weak: spec.Weak,
		}
	}
	return m, k.checkCanCreate(view, m, &body)
}

// planImportAtNumber describes an import that makes a version under a given number, and its key if there is none.
func (k *Keys) planImportAtNumber(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	body := spec.createCommand()
	m := spec.firstVersionPlan(caller, &body)
	m.number = spec.Version
	key, exists := view.Key(spec.Name)
	if exists {
		m.key, body.Usage = *key, spec.Usage
	} else if err := k.checkCanCreate(view, m, &body); err != nil {
		return nil, err
	}
	at := fsm.KeyImportAt{Reserved: spec.Reserved, Adopted: spec.isLostVersion, Import: fsm.KeyImport{
		Name: body.Name, Type: body.Type, Usage: body.Usage, Labels: body.Labels, Policy: body.Policy, Legacy: body.Legacy,
		Version: spec.Version, Disabled: spec.Disabled,
		Older: spec.Older, Weak: spec.Weak,
	}}
	m.buildCommand = func(material fsm.Material) fsm.Body {
		whole := at
		whole.Import.Material, whole.Import.Import, whole.Import.Former = material, m.source.importRecord(material), m.source.underFormerDKEK
		return &whole
	}
	if _, repeated := view.VersionByRequest(spec.RequestID); repeated {
		return m, nil
	}
	return m, view.FreeNumber(&at)
}

// planImportAsNext describes an import that makes the next version of a key.
func (k *Keys) planImportAsNext(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	key, newest, err := FindVersion(view, spec.Name)
	if err != nil {
		return nil, err
	}
	_, repeated := view.VersionByRequest(spec.RequestID)
	switch {
	case spec.Name != key.Name:
		return nil, local.BadRequest("give the name of the key without a version, and the version separately")
	case spec.Usage != 0 || len(spec.Labels) > 0 || spec.Copies != 0 || len(spec.Clients) > 0 || spec.Legacy:
		return nil, local.BadRequest("usage, labels, copies, clients and legacy are set for a whole key: a further version has those of %s", key.Name)
	case spec.Type != key.Type:
		return nil, local.BadRequest("key %s is of type %s, the file's of type %s", key.Name, key.Type, spec.Type)
	case !repeated && spec.Version != key.Next():
		return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("the next version of key %s is %d, not %d", key.Name, key.Next(), spec.Version)}
	case !repeated && !view.TakesVersions(key):
		return nil, newestDeletedError(view, key, newest)
	case !repeated && !newest.Foreign():
		return nil, &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("%s@%d was made in this cluster, and an import cannot replace it: import the key under a name of its own",
				key.Name, newest.N),
		}
	}
	m := &versionPlan{caller: caller, requestID: spec.RequestID, key: *key, number: spec.Version}
	m.buildCommand = func(material fsm.Material) fsm.Body {
		return &fsm.KeyImport{
			Name: key.Name, Type: key.Type, Material: material, Version: spec.Version, Import: m.source.importRecord(material), Disabled: spec.Disabled,
			Former: m.source.underFormerDKEK, Older: spec.Older, Weak: spec.Weak,
		}
	}
	return m, nil
}

// checkImportable refuses an import that the state would refuse after the device's work.
func checkImportable(view *fsm.View, from *importSource) error {
	file := from.file
	proven, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if from.wasPlaintext && view.IsFormer(dkek.KCV(file.KCV)) {
		return &fsm.Error{Code: fsm.Conflict, Message: "the DKEK was replaced meanwhile: import the key again, at a node that has the new one"}
	}
	if kcv := dkek.KCV(file.KCV); kcv != proven.KCV && !from.underFormerDKEK {
		return &fsm.Error{Code: fsm.Conflict, Message: fmt.Sprintf("the key is wrapped under a DKEK with check value %v, the cluster's is %v: "+
			"only a device that has the other DKEK unwraps it", kcv, proven.KCV)}
	}
	known, ok := findVersionByFile(view, file)
	if !ok {
		return nil
	}
	return duplicateKeyError(view, known)
}

// checkAESSizeKnown refuses a bare blob of an AES key if this device cannot tell whether the key has 192
// or 256 bits, as no card can, and another member's device can. Under the wrong type, no software
// device could load the key again. What a member reports of its device may be old or made up, so
// a file that says its type is believed.
func (k *Keys) checkAESSizeKnown(view *fsm.View, file *keyfile.Key) error {
	d := k.device
	if file.Type != "" || file.Family != hsm.FamilyAES || !d.IsHardware() {
		return nil
	}
	var able []string
	for _, m := range local.SortedMembers(view) {
		if m.Device != nil && devicekind.Named(m.Device.Kind).TellsAESSize && m.Device.KCV == dkek.KCV(file.KCV) {
			able = append(able, m.Name)
		}
	}
	if len(able) == 0 {
		return nil
	}
	return local.BadRequest("device %s cannot tell aes-192 from aes-256 in a bare blob, the devices of %s can: import it there; "+
		"or if they are not available, and you are certain of the type, import it with nodectl key import --trust-type", d.Serial(), strings.Join(able, ", "))
}

func duplicateKeyError(view *fsm.View, known *fsm.Version) error {
	name := known.Key.String()
	if key, ok := view.KeyByID(known.Key); ok {
		name = key.Name
	}
	return &fsm.Error{
		Code: fsm.Exists,
		Message: fmt.Sprintf("this key is %s@%d, which is %s: a key is imported once, and one that was destroyed stays destroyed",
			name, known.N, known.State),
	}
}

// findVersionByFile finds the version that is the key in the file, as far as this shows before the key is
// unwrapped: by its public half, or by an identical blob. It also finds the bytes of a key that came in the
// clear, under another type: they would be a key that an operator knows, without the approvals of a private import.
func findVersionByFile(view *fsm.View, file *keyfile.Key) (*fsm.Version, bool) {
	if wrapped := keyblob.ShortKeyHash(file.Blob); wrapped != nil {
		for version := range view.ImportedWith(wrapped) {
			if bytes.Equal(version.Imported.Wrapped, wrapped) {
				return version, true
			}
		}
	}
	if der, err := device.MarshalPublicKey(file.Public); err == nil && der != nil {
		return view.KnownKey(der)
	}
	same := func(v *fsm.Version) bool { return bytes.Equal(v.BlobUnder(dkek.KCV(file.KCV)), file.Blob) }
	return view.FindVersion(same, file.Blob)
}

// importRecord returns what the cluster keeps of the source.
func (s *importSource) importRecord(material fsm.Material) fsm.Imported {
	kept := fsm.Imported{Source: s.hash, Mark: s.importMAC}
	if s.wasPlaintext {
		kept.Wrapped = keyblob.ShortKeyHash(material.Blob)
	}
	return kept
}

// matchesVersion reports whether a version comes from this source. For nil, it reports whether the version
// is a new key, not an imported one.
func (s *importSource) matchesVersion(version *fsm.Version) bool {
	if s == nil || version.Imported == nil {
		return s == nil && version.Imported == nil
	}
	return version.Imported.Source == s.hash
}

// explainUnwrapError turns a device's refusal of the blob into an error for the caller of the import.
func (s *importSource) explainUnwrapError(err error) error {
	switch {
	case errors.Is(err, hsm.ErrBadBlob):
		return local.BadRequest("the device refuses the blob in the file: %v", err)
	case errors.Is(err, hsm.ErrWrongDKEK):
		return &fsm.Error{Code: fsm.Conflict, Message: err.Error()}
	}
	return fmt.Errorf("unwrap: %w", err)
}

// checkMatchesObject compares the unwrapped key with what its file says. It does nothing for a key that is not
// imported.
func (s *importSource) checkMatchesObject(object hsm.Object, want hsm.KeyType) error {
	if s == nil {
		return nil
	}
	if expected, ok := s.file.Public.(interface{ Equal(crypto.PublicKey) bool }); ok && !expected.Equal(object.Public) {
		return local.BadRequest("the certificate in the file is for another key than the blob")
	}
	if object.Type != want {
		return local.BadRequest("the file's key is of type %s, not %s", object.Type, want)
	}
	return nil
}

// computeAndCheckImportMAC refuses a symmetric key that the cluster has or had, even if it is wrapped in another
// blob. Such a key has no public half. So an imported version is recognised by its mark, and a generated one by
// its check value, at the cost of one MAC each. Both stay when the version is destroyed. It sets the source's mark.
func (k *Keys) computeAndCheckImportMAC(ctx context.Context, m *versionPlan, slot hsm.Slot) (err error) {
	if m.source == nil || !m.key.Type.Symmetric() {
		return nil
	}
	if m.source.importMAC, err = k.device.ComputeCheckValue(ctx, slot, m.key.Type, fsm.ImportCheckMessage()); err != nil {
		return fmt.Errorf("compare with the imported keys: %w", err)
	}
	view := k.node.View()
	for version := range view.ImportedWith(m.source.importMAC) {
		if version.Request != m.requestID && bytes.Equal(version.Imported.Mark, m.source.importMAC) {
			return duplicateKeyError(view, version)
		}
	}
	for version := range view.GeneratedVersions() {
		if len(version.Material.Check) == 0 || version.Request == m.requestID {
			continue
		}
		check, err := k.device.ComputeCheckValue(ctx, slot, m.key.Type, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return fmt.Errorf("compare with %v@%d: %w", version.Key, version.N, err)
		}
		if bytes.Equal(check, version.Material.Check) {
			return duplicateKeyError(view, version)
		}
	}
	return nil
}
