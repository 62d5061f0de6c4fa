package keys

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// DeleteQuarantined deletes an object that was kept aside.
func (k *Keys) DeleteQuarantined(ctx context.Context, caller local.Caller, slot hsm.Slot) error {
	if err := k.authoriseQuarantineAction(caller); err != nil {
		return err
	}
	return k.device.DeleteQuarantined(ctx, slot)
}

// Adopt turns an object that was kept aside into a version of a key. ref is NAME or NAME@VERSION. An
// object that was a version before a restore or a recovery returns to its key under its number, and
// for that ref may be empty. This is an import: with the same checks, and the same record in the state.
func (k *Keys) Adopt(ctx context.Context, caller local.Caller, slot hsm.Slot, ref string) (*fsm.Key, error) {
	if err := k.authoriseQuarantineAction(caller); err != nil {
		return nil, err
	}
	if key, err := k.findEarlierAdoption(ctx, slot, ref); err != nil {
		return key, err
	} else if key != nil {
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
	if err := k.device.FinishAdoption(ctx, object, version); err != nil {
		k.node.Logger().Warn("device: the adopted object is still kept aside", "slot", slot, "reason", err)
	}
	key, _ := k.node.View().KeyByID(version.Key)
	return key, k.adoptCertificate(ctx, caller, slot)
}

// adoptCertificate stores the certificate that another program keeps with an adopted object.
func (k *Keys) adoptCertificate(ctx context.Context, caller local.Caller, slot hsm.Slot) error {
	ref, _ := k.device.Slots().ForeignCopyAt(slot)
	version, ok := k.node.View().Version(ref.Key, ref.N)
	if !ok {
		return nil
	}
	details, err := k.device.InspectKey(ctx, slot)
	if err == nil {
		err = k.storeImportedCertificate(ctx, caller, version, details.Certificate)
	}
	if err != nil {
		return operr.Wrap(err, "slot %d is adopted; repeat that to store its certificate", slot)
	}
	return nil
}

// importQuarantined returns the version that an object has become.
func (k *Keys) importQuarantined(ctx context.Context, caller local.Caller, object hsm.Object, blob []byte, ref string) (*fsm.Version, error) {
	file, err := keyfile.Read(blob)
	if err != nil {
		return nil, err
	}
	file.Type, file.Public = object.Type, object.Public // a blob alone may not tell
	view, err := k.latestViewForAdoption(ctx, object, ref)
	if err != nil {
		return nil, err
	}
	spec, err := k.adoptionSpec(view, object, ref)
	if err != nil {
		return nil, err
	}
	if lost, ok := device.AsLostVersion(view, object); ok && spec.isLostVersion {
		if version, err := k.findAdoptedLostVersion(ctx, view, object, lost, spec); version != nil || err != nil {
			return version, err
		}
	}
	from := newFileSource(file)
	if from.underFormerDKEK = view.IsFormer(dkek.KCV(file.KCV)); from.underFormerDKEK { // it makes a rewrap due, for which all else then waits
		k.node.RefreshReports(ctx, view)
		if !survey.Reported(k.node, view).Former.Usable() {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: "the device has the former DKEK, and too few holders of that one answer to rewrap this key"}
		}
	}
	m, err := k.planImport(ctx, caller, spec, from)
	if err != nil {
		return nil, err
	}
	return k.createVersion(ctx, m)
}

// latestViewForAdoption returns the newest state. If a lost object may get another name, it refuses while that
// state lacks a rule of the object's key that another member has pinned.
func (k *Keys) latestViewForAdoption(ctx context.Context, object hsm.Object, ref string) (*fsm.View, error) {
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	lost, isLost := device.AsLostVersion(view, object)
	was, whole := lost.KeyName()
	if name, _, _ := strings.Cut(ref, "@"); !isLost || name == "" || whole && name == was {
		return view, nil
	}
	if k.rules.PeerReportsRuleMissing(ctx, view, was, !whole) {
		return nil, approval.RuleNotRestoredError(was)
	}
	return k.node.LatestView(ctx) // a member may have put the rule back before it answered
}

// adoptionSpec decides which version of which key an object becomes.
func (k *Keys) adoptionSpec(view *fsm.View, object hsm.Object, ref string) (spec ImportSpec, err error) {
	spec.Type = object.Type
	if spec.Name, spec.Version, err = SplitVersion(ref); err != nil {
		return spec, err
	}
	lost, isLost := device.AsLostVersion(view, object)
	public, _ := device.MarshalPublicKey(object.Public) // nil for an AES key
	owner, ruled := k.rules.FindVersionOwner(&fsm.Version{Request: lost.Request, Material: fsm.Material{Public: public}})
	if ref == "" {
		whole := false
		if spec.Name, whole = lost.KeyName(); ruled {
			spec.Name = owner
		} else if !isLost || !whole {
			return spec, local.BadRequest("its label does not say which key it was: give it a name")
		}
	}
	if isLost && !ruled { // this node may not have pinned the version
		if names := slices.DeleteFunc(k.rules.KeysRequiringApproval(view), func(name string) bool { return !lost.MatchesKeyName(name) }); len(names) > 0 &&
			!slices.Contains(names, spec.Name) {
			return spec, ruleBoundNameError(names[0])
		}
	}
	if ruled && owner != spec.Name {
		return spec, ruleBoundNameError(owner)
	}
	if isLost && lost.MatchesKeyName(spec.Name) {
		spec.isLostVersion, spec.Version = true, cmp.Or(spec.Version, lost.N)
	} else if ruled && spec.Version == 0 {
		return spec, local.BadRequest("it was a version of key %s, and its label does not say which: give it as %[1]s@VERSION", owner)
	} else {
		spec.isLostVersion = ruled
	}
	spec.KeepNumber = spec.Version != 0
	if _, exists := view.Key(spec.Name); spec.isLostVersion && !exists {
		spec.Usage, spec.Legacy = fsm.SupportedVerbs(spec.Type), spec.Type.Legacy() // what the key was for is lost
	}
	card, err := k.device.ReadInventory()
	derives := func(o api.CardObject) bool { return o.Derives && o.Fingerprint == fsm.FingerprintOf(public).String() }
	if card != nil && !spec.KeepNumber && slices.ContainsFunc(card.Objects, derives) {
		spec.Usage = fsm.SupportedVerbs(spec.Type) // its owner may have data that only ECDH opens
	}
	return spec, err
}

// findAdoptedLostVersion returns the version that a lost object is already, as after the adoption of its copy at another
// node. It returns nil if there is none. It refuses any number but the object's own while that is free.
func (k *Keys) findAdoptedLostVersion(ctx context.Context, view *fsm.View, object hsm.Object, lost device.LostVersion, spec ImportSpec) (*fsm.Version, error) {
	key, _ := view.Key(spec.Name)
	var holder *fsm.Version // of the object's own number
	if key != nil {
		holder, _ = view.Version(key.ID, lost.N)
	}
	if holder == nil && spec.Version != lost.N {
		return nil, local.BadRequest("it was %s@%d, and keeps that number", spec.Name, lost.N)
	}
	if holder == nil {
		return nil, nil
	}
	version, ok := view.Version(key.ID, spec.Version)
	if !ok {
		return nil, nil
	}
	same := bytes.Equal(lost.Public, version.Material.Public)
	if same && object.Type.Symmetric() {
		check, err := k.device.ComputeCheckValue(ctx, object.Slot, object.Type, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return nil, err
		}
		same = bytes.Equal(check, version.Material.Check)
	}
	switch {
	case !same:
		return nil, &fsm.Error{
			Code:    fsm.Exists,
			Message: fmt.Sprintf("%s@%d is another key by now: adopt this one under a free number, such as %[1]s@%[3]d", key.Name, version.N, key.Next()),
		}
	case !version.State.Live():
		return nil, duplicateKeyError(view, version)
	}
	return version, k.node.AwaitAudit(ctx)
}

// findEarlierAdoption returns the key that ref names if the object in the slot is that key already, as after
// an adoption whose answer was lost. It refuses an object that is another key.
func (k *Keys) findEarlierAdoption(ctx context.Context, slot hsm.Slot, ref string) (*fsm.Key, error) {
	if err := k.device.Slots().ScanIfNeeded(ctx); err != nil {
		return nil, nil // WrapQuarantined says why
	}
	is, ok := k.device.Slots().ForeignCopyAt(slot)
	if !ok {
		return nil, nil
	}
	view := k.node.View()
	if key, ok := view.KeyByID(is.Key); ok && (ref == key.Name || ref == FormatVersionRef(key.Name, uint32(is.N))) {
		return key, k.node.AwaitAudit(ctx)
	}
	version, _ := view.Version(is.Key, is.N)
	return nil, operr.Wrap(duplicateKeyError(view, version), "adopt the object in slot %d", slot)
}

// HasImportedVersion reports whether a version that ref may mean came from an import, as it does in an adoption.
func HasImportedVersion(view *fsm.View, ref string) bool {
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return false
	}
	if ref != key.Name {
		return version.Imported != nil
	}
	return slices.ContainsFunc(slices.Collect(view.Versions(key.ID)), func(v *fsm.Version) bool { return v.Imported != nil })
}

// explainWrapFailure adds to an error what can be done with an object that cannot be adopted, because it
// does not leave its device under the cluster's DKEK.
func (k *Keys) explainWrapFailure(slot hsm.Slot, err error) error {
	if errors.Is(err, fsm.NotFound) {
		return err
	}
	err = operr.Wrap(err, "adopt the object in slot %d", slot)
	for _, never := range []error{hsm.ErrUnsupported, hsm.ErrWrongState, hsm.ErrNoBackup, device.ErrForeignDKEK} {
		if errors.Is(err, never) {
			return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s: such a key does not leave its device: "+
				"leave it to the program that made it, or delete it: nodectl device aside delete %d --node %s",
				api.Plain(err.Error()), slot, k.node.Name())}
		}
	}
	return err
}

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
	return &fsm.Error{Code: fsm.NotAllowed, Message: "only an operator or this machine's administrator decides about objects that were kept aside"}
}
