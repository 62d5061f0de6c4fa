package keys

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// A node quarantines the objects in its device that the replicated state does not account for. Such
// an object may belong to another program. It may also be a lost version: a key version that the
// cluster created, but that a restore or recovery has since dropped from the state.
//
// This file lets an operator delete a quarantined object or adopt it. Adoption wraps the object under
// the DKEK and imports the resulting blob (see import.go). Another program's object stays in its slot
// afterwards, as a foreign copy of the new version.
//
// Adoption must not become a way around an approval rule. Rules are bound to key names, so an object
// that is recognised as a version of a key that requires approvals can be adopted only under that key's
// name. There are two ways to recognise it:
//
//   - A lost version has the label NAME@VERSION in the device. If that is too long for a label, only
//     the end of the name is stored.
//   - When a node pins a key's rule (stores it on its own disk), it also stores hashes that identify
//     the key's versions. These pinned versions survive a restore.

// DeleteQuarantined deletes the quarantined object in a slot of this node's device. For the other
// objects that it can delete, see [device.Device.DeleteQuarantined].
func (k *Keys) DeleteQuarantined(ctx context.Context, caller local.Caller, slot hsm.Slot) error {
	if err := k.authoriseQuarantineAction(caller); err != nil {
		return err
	}
	return k.device.DeleteQuarantined(ctx, slot)
}

// Adopt turns the quarantined object in a slot into a key version, and returns the key. The object
// is subject to the checks of an import, and the version is recorded as imported.
//
// ref specifies the target as NAME or NAME@VERSION. It may be empty for a lost version whose key name
// this node can determine. The version then returns to that key under its original number. An
// object that a node created is adopted as disabled, unless the target already has an enabled version.
//
// Adopt can return a key together with an error. The object has then been adopted, but its audit
// record or its certificate may not be stored yet, and the call should be repeated.
func (k *Keys) Adopt(ctx context.Context, caller local.Caller, slot hsm.Slot, ref string) (*fsm.Key, error) {
	if err := k.authoriseQuarantineAction(caller); err != nil {
		return nil, err
	}
	key, err := k.findEarlierAdoption(ctx, slot, ref)
	if err != nil {
		return key, err
	}
	if key != nil {
		return key, k.adoptCertificate(ctx, caller, slot)
	}

	object, blob, err := k.device.WrapQuarantined(ctx, slot)
	if err != nil {
		return nil, k.explainWrapFailure(slot, err)
	}
	version, err := k.importQuarantined(ctx, caller, object, blob, ref)
	if err != nil {
		return nil, operr.Wrap(err, "adopt the object in slot %d", slot)
	}

	// The version is committed, so a failure to end the quarantine does not fail the adoption.
	if err := k.device.FinishAdoption(ctx, object, version); err != nil {
		k.node.Logger().Warn("device: the key was adopted, but could not be released from quarantine; "+
			"the key is usable, but the original object may still be listed as quarantined",
			"slot", slot, "reason", err)
	}
	key, _ = k.node.View().KeyByID(version.Key)
	return key, k.adoptCertificate(ctx, caller, slot)
}

// adoptCertificate stores in the cluster the certificate, if any, that the device has for the adopted
// object in slot. It does nothing unless that object belongs to another program.
func (k *Keys) adoptCertificate(ctx context.Context, caller local.Caller, slot hsm.Slot) error {
	ref, _ := k.device.Slots().ForeignCopyAt(slot) // zero, matching no version, if there is no foreign copy
	version, ok := k.node.View().Version(ref.Key, ref.N)
	if !ok {
		return nil
	}
	details, err := k.device.InspectKey(ctx, slot)
	if err == nil {
		err = k.storeImportedCertificate(ctx, caller, version, details.Certificate)
	}
	if err != nil {
		return operr.Wrap(err, "slot %d was adopted, but its certificate was not stored (repeat the command)", slot)
	}
	return nil
}

// importQuarantined imports blob, which is the wrapped form of object, and returns the resulting
// version. If object is a lost version that has already been adopted, it returns the existing version.
func (k *Keys) importQuarantined(
	ctx context.Context, caller local.Caller, object hsm.Object, blob []byte, ref string,
) (*fsm.Version, error) {
	if object.Type.Family() == "" {
		return nil, local.BadRequest("the key's type or curve is unknown or not supported: " +
			"see docs/tasks/existing-card.md#save-what-exists-only-in-the-card")
	}
	file, err := keyfile.Read(blob)
	if err != nil {
		return nil, err
	}
	file.Type, file.Public = object.Type, object.Public // a bare blob may not reveal these
	// Nodes tag the objects that they create. Another program's object retains its PKCS #11 ID and label.
	if !device.HasTag(object) {
		file.ID, file.Label = object.ID, object.Label
	}

	view, err := k.latestViewForAdoption(ctx, object, ref)
	if err != nil {
		return nil, err
	}
	spec, err := k.adoptionSpec(view, object, ref)
	if err != nil {
		return nil, err
	}
	// A lost version that returns to its original key may already have been adopted on another node.
	if lost, ok := device.AsLostVersion(view, object); ok && spec.isLostVersion {
		version, err := k.findAdoptedLostVersion(ctx, view, object, lost, spec)
		if version != nil || err != nil {
			return version, err
		}
	}

	source := newFileSource(file)
	source.underFormerDKEK = view.IsFormer(dkek.KCV(file.KCV))
	if source.underFormerDKEK {
		if err := k.checkCanRewrap(ctx, view); err != nil {
			return nil, err
		}
	}

	// A device may produce a different blob each time, so an approval of the blob's hash would not cover the retry.
	if !spec.isLostVersion && view.ImportNeedsApproval(spec.Name) {
		if source.hash, err = k.identifyObject(ctx, object); err != nil {
			return nil, err
		}
	}

	plan, err := k.planImport(ctx, caller, spec, source)
	if err != nil {
		return nil, err
	}
	return k.createVersion(ctx, plan)
}

// identifyObject returns the [fsm.VersionTerms.Source] of an object in this node's device.
func (k *Keys) identifyObject(ctx context.Context, object hsm.Object) (dkek.Hash, error) {
	if object.Type.Symmetric() {
		mac, err := k.device.ComputeCheckValue(ctx, object.Slot, object.Type, fsm.ImportCheckMessage())
		return sha256.Sum256(mac), err
	}
	public, err := device.MarshalPublicKey(object.Public)
	return sha256.Sum256(public), err
}

// checkCanRewrap checks that a key can be adopted from a device that still has the DKEK from before a
// rekey. The cluster will have to rewrap that key under the current DKEK, and other work has to wait for
// that. The rewrap needs shares of the former DKEK, so checkCanRewrap polls the members, and returns an
// error if too few of those shares are available.
func (k *Keys) checkCanRewrap(ctx context.Context, view *fsm.View) error {
	k.node.RefreshReports(ctx, view)
	formerShares := survey.ReportedFacts(k.node, view).Former
	if !formerShares.Usable() {
		return &fsm.Error{
			Code: fsm.WrongState,
			Message: "the device has the former DKEK, and too few of its share holders respond to rewrap this key: " +
				"bring those nodes back online, then try again",
		}
	}
	return nil
}

// latestViewForAdoption returns the latest state, against which the adoption of object is checked.
//
// Adopting a lost version under a new name is forbidden if its original key has an approval rule.
// However, the restore may have dropped that rule from the state too, and this node may never have
// pinned it. So if ref might rename a lost version, the function queries the other members. It fails if
// one of them has pinned a rule for the original key that is missing from the state.
func (k *Keys) latestViewForAdoption(ctx context.Context, object hsm.Object, ref string) (*fsm.View, error) {
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	lost, isLost := device.AsUnrecordedVersion(view, object)
	labelName, isFullName := lost.KeyName() // a label holds only the end of a long name
	newName, _, _ := strings.Cut(ref, "@")
	keepsName := newName == "" || (isFullName && newName == labelName)
	if !isLost || keepsName {
		return view, nil
	}
	matchSuffix := !isFullName
	if k.rules.PeerReportsRuleMissing(ctx, view, labelName, matchSuffix) {
		return nil, approval.RuleNotRestoredError(labelName)
	}
	return k.node.LatestView(ctx) // a member may have restored the rule just before it responded
}

// adoptionSpec determines the name, version number and usage under which object is imported. It
// returns an error if ref would separate the object from the approval rule of its original key.
func (k *Keys) adoptionSpec(view *fsm.View, object hsm.Object, ref string) (spec ImportSpec, err error) {
	spec.Type = object.Type
	if spec.Name, spec.Version, err = SplitVersion(ref); err != nil {
		return spec, err
	}

	// Identify the object's original key in both of the ways listed at the top of this file. Either, both
	// or neither can succeed:
	//
	//   - isLost: the object is a lost version, with a label of the form NAME@VERSION.
	//   - isPinned: its public key, or the ID of the request that created it, matches a pinned version of
	//     the key pinnedName, which requires approvals.
	lost, isLost := device.AsLostVersion(view, object)
	public, _ := device.MarshalPublicKey(object.Public) // nil for a symmetric key
	pinnedName, isPinned := k.rules.FindVersionOwner(&fsm.Version{
		Request:  lost.Request,
		Material: fsm.Material{Public: public},
	})

	// Choose the name, and check that it does not evade a rule.
	if ref == "" {
		labelName, isFullName := lost.KeyName()
		switch {
		case isPinned:
			spec.Name = pinnedName
		case isLost && isFullName:
			spec.Name = labelName
		default:
			return spec, local.BadRequest("cannot determine the key's name from the object's label: specify a name")
		}
	}
	if isPinned && pinnedName != spec.Name {
		return spec, ruleBoundNameError(pinnedName)
	}
	// The key may have a rule even if this node has not pinned the version, as after a revert of its data directory.
	if labelled, ok := device.AsUnrecordedVersion(view, object); ok && !isPinned {
		if err := k.checkLabelAllowsName(view, labelled, spec.Name); err != nil {
			return spec, err
		}
	}

	// An object that returns to its original key needs a version number, from ref or else from its
	// label. It then counts as a lost version, even if only a pinned version has identified it.
	switch {
	case isLost && lost.MatchesKeyName(spec.Name):
		spec.isLostVersion = true
		spec.Version = cmp.Or(spec.Version, lost.N)
	case isPinned && spec.Version == 0:
		return spec, local.BadRequest(
			"the object was a version of key %s, but its label does not show which: specify %[1]s@VERSION", pinnedName)
	case isPinned:
		spec.isLostVersion = true
	}
	spec.KeepNumber = spec.Version != 0 // allow any unused number, not just the next one

	// A device does not store whether its key was disabled or restricted. If the state does not show that the key is in
	// use either, an operator must decide who may use the version, and then enable it.
	spec.Disabled = device.HasTag(object) && !hasEnabledVersion(view, spec.Name)

	// P-192 is a legacy type: one that is refused unless both the request and the cluster's policy allow
	// it. Adopt has no parameter for that, so the policy alone decides.
	if _, exists := view.Key(spec.Name); !exists && spec.Type == hsm.ECDSAP192 {
		spec.Legacy = true
	}

	err = k.widenAdoptedUsage(view, &spec, public)
	return spec, err
}

// hasEnabledVersion reports whether the named key exists and has an enabled version.
func hasEnabledVersion(view *fsm.View, name string) bool {
	key, ok := view.Key(name)
	if !ok {
		return false
	}
	for version := range view.Versions(key.ID) {
		if version.State == fsm.Enabled {
			return true
		}
	}
	return false
}

// checkLabelAllowsName checks that a lost version may be adopted under newName. If its label matches
// keys that require approvals, newName must be one of them. Several keys can match, because a label
// holds only the end of a long name.
func (k *Keys) checkLabelAllowsName(view *fsm.View, lost device.LostVersion, newName string) error {
	var matching []string
	for _, name := range k.rules.KeysRequiringApproval(view) {
		if lost.MatchesKeyName(name) {
			matching = append(matching, name)
		}
	}
	if len(matching) > 0 && !slices.Contains(matching, newName) {
		return ruleBoundNameError(matching[0])
	}
	return nil
}

// widenAdoptedUsage changes spec to permit all operations that the key's type supports, in two cases in
// which the key may have been used for key agreement (ECDH). The default usage forbids that for a key
// that can sign. public is the DER encoding of the object's public key, if it has one.
func (k *Keys) widenAdoptedUsage(view *fsm.View, spec *ImportSpec, public []byte) error {
	if _, exists := view.Key(spec.Name); spec.isLostVersion && !exists {
		// The whole key was lost, and with it the record of its usage and of its permission to be of a
		// legacy type.
		spec.Usage = fsm.SupportedVerbs(spec.Type)
		spec.Legacy = spec.Type.Legacy()
	}

	// If the cluster was set up from a card with existing keys, that card's node has saved a list of
	// them, the inventory. If the card allowed ECDH with this key, its owner may have data that only
	// ECDH can decrypt. This case applies only to an object that is adopted without a version number.
	inventory, err := k.device.ReadInventory()
	if err != nil {
		return err
	}
	allowsECDH := func(entry api.CardObject) bool {
		return entry.Derives && entry.Fingerprint == fsm.FingerprintOf(public).String()
	}
	hasVersionNumber := spec.KeepNumber
	if inventory != nil && !hasVersionNumber && slices.ContainsFunc(inventory.Objects, allowsECDH) {
		spec.Usage = fsm.SupportedVerbs(spec.Type)
	}
	return nil
}

// findAdoptedLostVersion checks whether a lost version is already back in the state, as it is after
// its copy was adopted on another node. If so, it waits for the audit record and returns the version.
// It returns nil and no error if the object has yet to be imported under spec.Version.
//
// A lost version must return under its original number if that is free. The operator may choose another
// number only if the original one is taken. It is also an error if spec.Version already denotes a
// different key or a destroyed version.
func (k *Keys) findAdoptedLostVersion(
	ctx context.Context, view *fsm.View, object hsm.Object, lost device.LostVersion, spec ImportSpec,
) (*fsm.Version, error) {
	key, _ := view.Key(spec.Name)
	var occupant *fsm.Version // the version that now has the object's original number
	if key != nil {
		occupant, _ = view.Version(key.ID, lost.N)
	}
	if occupant == nil && spec.Version != lost.N {
		return nil, local.BadRequest("the object was %s@%d, and must be adopted as that version: specify %[1]s@%[2]d",
			spec.Name, lost.N)
	}
	if occupant == nil {
		return nil, nil // the original number is free, and spec.Version is that number
	}
	version, ok := view.Version(key.ID, spec.Version)
	if !ok {
		return nil, nil // the original number is taken, and the operator has chosen a free one
	}

	// The requested number is in use. That is acceptable only if it denotes this very key.
	isSameKey := bytes.Equal(lost.Public, version.Material.Public)
	if isSameKey && object.Type.Symmetric() {
		// Both public keys are empty. A symmetric key is identified by its MAC of a known message.
		check, err := k.device.ComputeCheckValue(ctx, object.Slot, object.Type, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return nil, err
		}
		isSameKey = bytes.Equal(check, version.Material.Check)
	}
	switch {
	case !isSameKey:
		return nil, &fsm.Error{
			Code: fsm.Exists,
			Message: fmt.Sprintf("%s@%d is now a different key: adopt this one as a free version, such as %[1]s@%[3]d",
				key.Name, version.N, view.NextVersion(key)),
		}
	case !version.State.Live():
		return nil, duplicateKeyError(view, version)
	}
	return version, k.node.AwaitAudit(ctx)
}

// findEarlierAdoption detects the retry of an adoption whose response was lost: slot already holds a
// foreign copy of some version.
//
// If ref names that version or its key, findEarlierAdoption waits for the audit record and returns
// the key. If ref names anything else, it returns an error, because a key is imported only once. If
// the slot holds no such copy, it returns nil and no error.
func (k *Keys) findEarlierAdoption(ctx context.Context, slot hsm.Slot, ref string) (*fsm.Key, error) {
	if err := k.device.Slots().ScanIfNeeded(ctx); err != nil {
		return nil, nil // the caller goes on to WrapQuarantined, which scans again and reports a failure
	}
	original, ok := k.device.Slots().ForeignCopyAt(slot)
	if !ok {
		return nil, nil
	}
	view := k.node.View()
	version, ok := view.Version(original.Key, original.N)
	if !ok {
		return nil, nil // a restore has dropped the version, and the record of the slot is stale
	}
	key, ok := view.KeyByID(original.Key)
	if ok && (ref == key.Name || ref == FormatVersionRef(key.Name, uint32(original.N))) {
		return key, k.node.AwaitAudit(ctx)
	}
	return nil, operr.Wrap(duplicateKeyError(view, version), "adopt the object in slot %d", slot)
}

// HasImportedVersion reports whether ref denotes an imported or adopted version. If ref is a name
// without a version number, it reports whether any version of that key was imported or adopted.
func HasImportedVersion(view *fsm.View, ref string) bool {
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return false
	}
	if ref != key.Name {
		return version.Imported != nil
	}
	return slices.ContainsFunc(slices.Collect(view.Versions(key.ID)), func(v *fsm.Version) bool {
		return v.Imported != nil
	})
}

// explainWrapFailure adds context to an error from wrapping the object in slot, except to an
// [fsm.NotFound]. If the error means that the device will not wrap the object under the cluster's DKEK,
// so that it cannot be adopted, the result also tells the operator what to do instead.
func (k *Keys) explainWrapFailure(slot hsm.Slot, err error) error {
	if errors.Is(err, fsm.NotFound) {
		return err
	}
	err = operr.Wrap(err, "adopt the object in slot %d", slot)
	for _, permanent := range []error{hsm.ErrUnsupported, hsm.ErrWrongState, hsm.ErrNoBackup, device.ErrForeignDKEK} {
		if errors.Is(err, permanent) {
			return cause.CannotAdopt.Wrap(&fsm.Error{
				Code:    fsm.WrongState,
				Message: api.Plain(err.Error()) + ": this key cannot be copied out of its device",
			}, slot, k.node.Name())
		}
	}
	return err
}

// authoriseQuarantineAction checks that the node is ready, and that caller is an operator, the local
// administrator on the Unix socket, or the host program.
func (k *Keys) authoriseQuarantineAction(caller local.Caller) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	if caller.Kind == local.CallerOperator {
		if _, ok := k.node.View().Operator(caller.Fingerprint); ok {
			return nil
		}
	}
	if caller.Kind == local.CallerSocket || caller.Kind == local.CallerSelf {
		return nil
	}
	return &fsm.Error{
		Code:    fsm.NotAllowed,
		Message: "only an operator or this machine's administrator can adopt or delete quarantined objects",
	}
}
