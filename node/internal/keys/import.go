package keys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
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
// not apply. See import_source.go.

// ImportSpec describes an import.
type ImportSpec struct {
	// KeyImport is the command to propose, without the fields that describe the key material: Material, Import and
	// Former. Type may be empty if the file specifies it, and a zero Usage gives a new key [fsm.DefaultUsage].
	//
	// To create a new key, set Version to 0 or 1, both of which yield version 1. To add a version to an existing key,
	// set it to that key's next version number. KeepNumber relaxes these rules.
	fsm.KeyImport

	// RequestID makes the import idempotent. If it is zero, a new ID is generated.
	RequestID fsm.RequestID

	// File is the output of "sc-hsm-tool --wrap-key", or a bare blob, without that format's metadata.
	File []byte

	// KeepNumber lets a version keep the number that it had at its origin, so Version need not be the
	// key's next number. It must still be unused. If the key does not exist, the import creates it.
	KeepNumber bool

	// Reserved makes later rotations skip the version numbers up to and including it. It requires
	// KeepNumber.
	Reserved uint64

	// The next two fields preserve a version's history when a rebuild imports it from a backup.
	Created     int64  // the original creation time, in Unix milliseconds
	WrappedHash []byte // the hash by which a second import of the key is detected; see fsm.Imported.Wrapped

	// isLostVersion is set when an adoption returns a lost version to the key that it belonged to. It is
	// false for the adoption of any other object.
	isLostVersion bool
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
		k.node.Logger().Warn("keys: the key was imported, but its certificate could not be stored; "+
			hints.For(cause.NoCertificateStored), "key", spec.Name, "reason", err)
	}
	return version.N, nil
}

// planImport performs the checks that are possible before the key is unwrapped, obtains any required
// approvals, and returns the [versionPlan] for the import. It takes the key from source, and ignores
// spec.File.
func (k *Keys) planImport(
	ctx context.Context, caller local.Caller, spec ImportSpec, source *importSource,
) (plan *versionPlan, err error) {
	if err := k.requireOptionsSupported(ctx, spec.Policy.KeyOptions); err != nil {
		return nil, err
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
	if err := requireOperatorOrHost(view, caller, "import"); err != nil {
		return nil, err
	}

	// A new key records the file's PKCS #11 ID and label, by which applications find it, in its own labels.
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
	if err := k.checkAESSizeKnown(view, file); err != nil {
		return nil, err
	}
	// The certificate is stored after the key, when it is too late to refuse the import.
	storesCertificates := view.Supports(fsm.Command{Body: &fsm.KeyCertificate{}})
	if !storesCertificates && device.IsStorableCertificate(public, file.Certificate) {
		if err := k.node.RaiseToFloor(ctx); err != nil {
			return nil, err
		}
	}
	if spec.isLostVersion || source.wasPlaintext { // a plaintext key has the approvals of its own ceremony
		return plan, nil
	}
	return plan, k.awaitImportPermit(ctx, view, plan)
}

// awaitImportPermit obtains the approvals that plan needs to add a foreign version to an existing key, if any (see
// [fsm.View.ImportNeedsApproval]). It is called before the device does any work, so that no object occupies a slot
// during the wait. The errors are those of [Keys.AwaitPermit].
func (k *Keys) awaitImportPermit(ctx context.Context, view *fsm.View, plan *versionPlan) error {
	name := plan.key.Name
	if _, exists := view.Key(name); !exists || view.Rebuilding() {
		return nil
	}
	// Below the floor, the state machine has no permits for imports, and would accept the version without approvals.
	if err := k.node.RaiseToFloor(ctx); err != nil {
		return err
	}
	// If a restore has dropped the key's rule from the state, wait until it is back.
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return err
	}
	permit := &fsm.Permit{
		By:     plan.caller.Fingerprint,
		Import: &fsm.VersionTerms{Name: name, Version: plan.number, Source: plan.source.hash},
	}
	return k.AwaitPermit(ctx, func(latest *fsm.View) *fsm.Permit {
		_, isCommitted := latest.VersionByRequest(plan.requestID) // another attempt has consumed the permit
		isApproved := latest.Permitting(permit, k.node.CurrentLogTime(latest)) != nil
		if isCommitted || isApproved || !latest.ImportNeedsApproval(name) {
			return nil
		}
		return permit
	})
}

// ruleBoundNameError returns the error for an attempt to give a different name to a version of the
// named key, which has an approval rule.
func ruleBoundNameError(name string) error {
	return &fsm.Error{
		Code: fsm.NotAllowed,
		Message: fmt.Sprintf("this is a version of key %s, which needs approvals, "+
			"so it cannot be imported under another name", name),
	}
}

// resolveImportType returns the type of the key in file. A bare blob may reveal only the family of its
// key, such as RSA, and a file may record only a size that several curves share. The caller must then request a
// type. It is an error if the requested type contradicts the file.
func resolveImportType(file *keyfile.Key, requested hsm.KeyType) (hsm.KeyType, error) {
	switch {
	case requested == "" && (file.Type == "" || file.CurveAssumed):
		return "", local.BadRequest("cannot determine the exact type of the %s key in the file: specify the type",
			file.Family)
	case requested == "":
		return file.Type, nil
	case !file.MayHold(requested):
		actual := string(file.Type)
		if actual == "" {
			actual = string(file.Family)
		}
		return "", local.BadRequest("the file's key is of type %s, not %.40s", actual, requested)
	}
	return requested, nil
}

// requireOperatorOrHost returns an error unless caller is an operator or the host program. action is
// the verb for the error message, "import" or "export".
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
	return &fsm.Error{Code: fsm.NotAllowed, Message: "only an operator can " + action + " keys"}
}

// planImportTarget returns the plan for the version that spec describes: one with a freely chosen
// number, the next version of an existing key, or the first version of a new key.
//
// The plan's buildCommand is called later, once the device has wrapped the key again, and returns the
// command to propose. The caller must set plan.source before then.
func (k *Keys) planImportTarget(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	switch {
	case spec.KeepNumber:
		return k.planImportAtNumber(view, caller, spec)
	case spec.Reserved != 0:
		return nil, local.BadRequest("an import can reserve version numbers only if it keeps its own version number")
	case spec.Version > 1:
		return k.planImportAsNext(view, caller, spec)
	default:
		return k.planImportAsFirst(view, caller, spec)
	}
}

// newKey returns the row of the key that the import creates. It sets the default usage in s, if s specifies none.
func (s *ImportSpec) newKey() fsm.Key {
	s.Usage = cmp.Or(s.Usage, fsm.DefaultUsage(s.Type))
	create := fsm.NewKeyCreate(s.Name, s.Type, s.KeySettings)
	return *create.NewKey(s.RequestID)
}

// command returns the complete command, for the material that the device has produced from source.
func (s *ImportSpec) command(source *importSource, material fsm.Material) *fsm.KeyImport {
	command := s.KeyImport
	command.Material, command.Import, command.Former = material, source.importRecord(material), source.underFormerDKEK
	return &command
}

// planImportAsFirst plans an import as version 1 of a new key.
func (k *Keys) planImportAsFirst(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	spec.Version = 1
	plan := &versionPlan{caller: caller, requestID: spec.RequestID, number: spec.Version}
	plan.key = spec.newKey()
	plan.buildCommand = func(material fsm.Material) fsm.Body { return spec.command(plan.source, material) }
	return plan, k.checkCanCreate(view, &plan.key)
}

// planImportAtNumber plans an import under the number spec.Version, which must be unused. The import
// creates the key if it does not exist.
func (k *Keys) planImportAtNumber(view *fsm.View, caller local.Caller, spec ImportSpec) (*versionPlan, error) {
	plan := &versionPlan{caller: caller, requestID: spec.RequestID, number: spec.Version}
	if key, exists := view.Key(spec.Name); exists {
		plan.key = *key
	} else {
		plan.key = spec.newKey()
		if err := k.checkCanCreate(view, &plan.key); err != nil {
			return nil, err
		}
	}

	// A KeyImportAt command wraps an ordinary KeyImport in its field Import. The template has all that is
	// known before the key is unwrapped, and buildCommand adds the rest.
	template := fsm.KeyImportAt{
		Import:   spec.KeyImport,
		Reserved: spec.Reserved,
		Adopted:  spec.isLostVersion, // the command uses this word only for the return of a lost version
	}
	plan.buildCommand = func(material fsm.Material) fsm.Body {
		command := template
		command.Import = *spec.command(plan.source, material)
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
	switch {
	case spec.Name != key.Name:
		return nil, local.BadRequest("specify the key's name without a version, and the version separately")
	case spec.HasSettings():
		return nil, local.BadRequest(
			"cannot set usage, labels, copies, clients or legacy for a new version: it inherits them from key %s, "+
				"so omit these settings",
			key.Name)
	case spec.Type != key.Type:
		return nil, local.BadRequest("key %s is of type %s, but the file's key is of type %s",
			key.Name, key.Type, spec.Type)
	case !isRetry && spec.Version != key.Next():
		return nil, &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("the next version of key %s is %d, not %d: import the versions in order",
				key.Name, key.Next(), spec.Version),
		}
	case !isRetry && !view.TakesVersions(key): // the key accepts no new versions, because of a deletion
		return nil, newestDeletedError(view, key, newest)
	case !isRetry && !newest.Foreign():
		// The newest version was generated in this cluster. A single operator must not be able to supersede
		// it with a key that is known outside.
		return nil, &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("%s@%d was generated in this cluster, and an import cannot replace it: "+
				"import the key under a new name", key.Name, newest.N),
		}
	}

	plan := &versionPlan{caller: caller, requestID: spec.RequestID, key: *key, number: spec.Version}
	plan.buildCommand = func(material fsm.Material) fsm.Body { return spec.command(plan.source, material) }
	return plan, nil
}

// checkAESSizeKnown guards against importing an AES key under the wrong size, after which no software
// device could load it. A bare blob may not show whether its key has 192 or 256 bits, and a card
// cannot detect the size either. So if this node's device is hardware and another member's device can
// detect it, the import is refused with the advice to use that member.
//
// A file that specifies its type is trusted. That leaves operators a way to import the key if the
// other member's report about its device is stale or false.
func (k *Keys) checkAESSizeKnown(view *fsm.View, file *keyfile.Key) error {
	if file.Type != "" || file.Family != hsm.FamilyAES || !k.device.IsHardware() {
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
	err := local.BadRequest("device %s cannot tell aes-192 from aes-256 in this wrapped key", k.device.Serial())
	return cause.TypeUnverifiable.Wrap(err, strings.Join(capable, ", "))
}
