package keys

import (
	"cmp"
	"context"
	"crypto"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A private import brings in keys that an operator has in plaintext, rather than wrapped under the
// DKEK. It takes a ceremony, which package ceremony runs with the help of this file:
//
//  1. PlanPrivateImport checks the request, and chooses the recipient: the node that gets the keys.
//  2. On the recipient, CheckImportApprovals verifies that the ceremony has the approvals it needs.
//  3. The recipient wraps each key under the DKEK, and ImportWrapped imports the blob.

// A PrivateImportRequest describes plaintext keys that are to become versions of one named key. It
// contains no key material.
type PrivateImportRequest struct {
	// ImportTerms describes the key and its versions, without By and Alone. A zero Usage gives a new key
	// [fsm.DefaultUsage].
	fsm.ImportTerms

	// RequestID is also the ID of the ceremony.
	RequestID fsm.RequestID

	// Recipient is the node that is to receive the keys. If it is zero, a node is chosen.
	Recipient dkek.NodeID
}

// PlanPrivateImport returns the recipient of a private import, and its terms: the description of the
// import that goes into the ceremony request. It makes the checks that need no key material, so that a
// bad request fails before any key or share of the DKEK is sent. The caller must be an operator or the
// host program.
func (k *Keys) PlanPrivateImport(
	ctx context.Context, caller local.Caller, request PrivateImportRequest,
) (*fsm.Member, *fsm.ImportTerms, error) {
	if err := k.CheckReady(); err != nil {
		return nil, nil, err
	}
	view, err := k.node.LatestView(ctx) // the caller may just have become an operator
	if err != nil {
		return nil, nil, err
	}
	if err := requireOperatorOrHost(view, caller, "import"); err != nil {
		return nil, nil, err
	}
	if err := fsm.ValidateKeyName(request.Name); err != nil {
		return nil, nil, err
	}
	if len(request.Keys) == 0 || len(request.Keys) > fsm.MaxImportKeys {
		return nil, nil, local.BadRequest("an import must contain between 1 and %d keys, not %d",
			fsm.MaxImportKeys, len(request.Keys))
	}
	// The import is subject to the key's approval rule. If a restore has dropped that rule from the
	// state, wait until it is back.
	if err := k.awaitRuleRestored(ctx, request.Name); err != nil {
		return nil, nil, err
	}
	view = k.node.View()
	if _, ok := view.ProvenSharing(); !ok { // the cluster has no DKEK yet
		return nil, nil, local.NoDKEKError(view)
	}

	if err := k.requireOptionsSupported(ctx, request.Policy.KeyOptions); err != nil {
		return nil, nil, err
	}

	terms := new(request.ImportTerms)
	terms.By = caller.Fingerprint
	if _, exists := view.Key(request.Name); !exists { // only a new key gets the default usage
		terms.Usage = cmp.Or(terms.Usage, fsm.DefaultUsage(terms.Type))
	}

	// On a retry, the ceremony may already have imported keys, which would now look like duplicates.
	if _, isRetry := view.Ceremony(fsm.CeremonyID(request.RequestID)); !isRetry {
		if err := k.checkImportTerms(ctx, view, caller, terms); err != nil {
			return nil, nil, err
		}
	}
	recipient, err := k.chooseImportRecipient(view, request)
	return recipient, terms, err
}

// checkImportTerms checks each version in terms as far as is possible without the key material. The
// key must not be recognisable as one that the cluster has or had, and its number must be available.
func (k *Keys) checkImportTerms(
	ctx context.Context, view *fsm.View, caller local.Caller, terms *fsm.ImportTerms,
) error {
	if err := checkNoDuplicateInTerms(view, terms); err != nil {
		return err
	}

	// Check the version numbers. planImportAtNumber requires that the number is unused. checkLostVersionConflict
	// requires that it does not belong to a lost version: one that a restore or recovery dropped from the state,
	// but that a device still holds. plan describes the version that the import would create, and is discarded.
	for _, key := range terms.Keys {
		plan, err := k.planImportAtNumber(view, caller, importSpecFromTerms(terms, key, true /* withSettings */))
		if err != nil {
			return err
		}
		if err := k.checkLostVersionConflict(ctx, view, plan, key.Source); err != nil {
			return err
		}
	}
	return nil
}

// checkNoDuplicateInTerms returns an error if a key in terms is recognisable as an imported or generated
// version in view. A key is identified by the hash in its Source field. For a key pair, that hash is the
// public key's fingerprint.
func checkNoDuplicateInTerms(view *fsm.View, terms *fsm.ImportTerms) error {
	sources := map[dkek.Hash]bool{}
	for _, key := range terms.Keys {
		sources[key.Source] = true
		// ImportedWith searches an index, and may also yield unrelated versions.
		for existing := range view.ImportedWith(key.Source[:]) {
			if existing.Imported.Source == key.Source || dkek.Hash(existing.Material.Fingerprint()) == key.Source {
				return duplicateKeyError(view, existing)
			}
		}
	}
	for existing := range view.GeneratedVersions() {
		if sources[dkek.Hash(existing.Material.Fingerprint())] {
			return duplicateKeyError(view, existing)
		}
	}
	return nil
}

// importSpecFromTerms returns the spec for importing one of the versions in terms, with a new request
// ID. If withSettings is true, it includes the settings of the whole key, such as usage and labels,
// which only the import that creates the key may carry.
func importSpecFromTerms(terms *fsm.ImportTerms, key fsm.ImportedKey, withSettings bool) ImportSpec {
	spec := ImportSpec{
		Name:       terms.Name,
		Type:       terms.Type,
		RequestID:  local.NewRequestID(),
		Version:    key.Version,
		KeepNumber: true,
	}
	if withSettings {
		spec.KeySettings = terms.KeySettings
	}
	return spec
}

// chooseImportRecipient returns the member that is to receive the keys. If the request names one, it
// checks that this member can import them.
//
// Otherwise it prefers a member with a software device. The recipient wraps the keys in software, so it
// needs the DKEK in its memory. With a software device, the DKEK is there anyway. With any other device,
// it has to be reconstructed from shares. Among equally suitable members, this node is preferred.
func (k *Keys) chooseImportRecipient(view *fsm.View, request PrivateImportRequest) (*fsm.Member, error) {
	candidates := k.readyMembers(view, func(d *fsm.Device) bool {
		// The device must accept the key in a blob format that software can produce.
		return d.CanHold(request.Type, device.BlobKindForPlaintext(d.BlobKinds))
	})
	if request.Recipient != (dkek.NodeID{}) {
		candidates = slices.DeleteFunc(candidates, func(m *fsm.Member) bool { return m.ID != request.Recipient })
	}

	if err := checkRecipientAvailable(view, request, candidates); err != nil {
		return nil, err
	}

	preference := func(m *fsm.Member) (score int) {
		if devicekind.Named(m.Device.Kind).Software {
			score += 2 // outweighs being this node
		}
		if m.ID == k.node.ID() {
			score++
		}
		return score
	}
	return slices.MaxFunc(candidates, func(a, b *fsm.Member) int { return preference(a) - preference(b) }), nil
}

// checkRecipientAvailable returns an error with the most specific reason if no member can receive the
// keys. candidates are the members that are ready and suit the request.
func checkRecipientAvailable(view *fsm.View, request PrivateImportRequest, candidates []*fsm.Member) error {
	// Report an unsupported key type only if it is certain. A member that has not reported its device yet
	// might turn out to support the type.
	maySupportType := func(m *fsm.Member) bool {
		return m.Device == nil || slices.Contains(m.Device.Types, request.Type)
	}
	if !slices.ContainsFunc(local.SortedMembers(view), maySupportType) {
		message := fmt.Sprintf("no device in this cluster reports support for keys of type %.40s", request.Type)
		if keytype.ByName(request.Type).Generic { // a curve that the Go standard library does not implement
			message += ", for which software devices have no constant-time arithmetic: " + hints.CurveDevice
		}
		return &fsm.Error{Code: fsm.WrongState, Message: message}
	}
	if len(candidates) > 0 {
		return nil
	}

	if len(view.MembersWithFormerDKEK()) > 0 { // a rekey has not reached all devices yet
		return fmt.Errorf("%w, and no device that could import this key has the new DKEK yet", device.ErrRekey)
	}
	subject := "no node can"
	if request.Recipient != (dkek.NodeID{}) {
		subject = local.MemberName(view, request.Recipient) + " cannot"
	}
	return &fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("%s import a key of type %s: the node must be reachable. "+
			"Its device must have the DKEK and support this type. A YubiHSM cannot receive such an import",
			subject, request.Type),
	}
}

// CheckImportApprovals verifies that an import ceremony has the approvals that the operator set and
// the key's approval rule require.
//
// The terms may claim that the import needs no approvals ([fsm.ImportTerms.Alone]). That claim is accepted
// only if the key's rule requires none and dual control is off.
//
// A malicious leader can forge view. The checks therefore use the operators, the rule and the dual control
// setting that this node has pinned, that is, verified and stored locally.
func (k *Keys) CheckImportApprovals(view *fsm.View, ceremony *fsm.Ceremony, terms *fsm.ImportTerms) error {
	// The versions do not exist yet, so pass an empty one. The rule is then looked up by name alone.
	rule, err := k.rules.RuleFor(view, &fsm.Key{Name: terms.Name}, new(fsm.Version))
	if err != nil {
		return err
	}
	if !terms.Alone {
		_, err := k.rules.VerifyApproval(view, rule, ceremony)
		return err
	}
	if rule.RequiresApproval() || k.pinnedOperators.DualControl() {
		return &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: fmt.Sprintf("an import of key %s needs approvals, by what this node has pinned", terms.Name),
		}
	}
	return nil
}

// ImportWrapped imports one of the versions in terms, on behalf of the ceremony's requester and with
// the same guarantees as [Keys.Create]. blob is the key as this node has wrapped it, and public is its
// public key, or nil for a symmetric key.
//
// If the version has already been committed, ImportWrapped ignores blob and public, and only waits
// until those guarantees hold.
func (k *Keys) ImportWrapped(
	ctx context.Context, terms *fsm.ImportTerms, key fsm.ImportedKey, blob []byte, public crypto.PublicKey,
) error {
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return err
	}
	existingKey, keyExists := view.Key(terms.Name)
	if view.HasImported(terms.Name, key) {
		version, _ := view.Version(existingKey.ID, key.Version)
		// An earlier attempt has committed this version. Wait until the device's changes are durable, and
		// then for the audit record and the required copies.
		if err := k.device.Sync(ctx); err != nil {
			return err
		}
		plan := &versionPlan{requestID: version.Request, key: *existingKey, source: &importSource{hash: key.Source}}
		return k.finishCreation(ctx, plan, version)
	}

	caller, err := local.LookupCaller(view, terms.By) // the requester of the ceremony
	if err != nil {
		return err
	}
	file, err := keyfile.Read(blob)
	if err != nil {
		return local.BadRequest("%v", err)
	}
	// A blob may not reveal its key's type and public key, but this node has seen the plaintext key.
	file.Type, file.Public = terms.Type, public

	spec := importSpecFromTerms(terms, key, !keyExists /* withSettings */)
	source := &importSource{file: file, hash: key.Source, wasPlaintext: true}
	plan, err := k.planImport(ctx, caller, spec, source)
	if err != nil {
		return err
	}
	_, err = k.createVersion(ctx, plan)
	return err
}

// readyMembers returns the members that can take part in a commit, and whose devices are ready, have
// the current DKEK and satisfy isSuitable. The result is sorted by name.
func (k *Keys) readyMembers(view *fsm.View, isSuitable func(*fsm.Device) bool) []*fsm.Member {
	proven, hasDKEK := view.ProvenSharing() // the current sharing, which has the DKEK's check value
	isReady := func(m *fsm.Member) bool {
		if !hasDKEK || m.Device == nil {
			return false
		}
		deviceReady := m.Device.State == string(hsm.Ready) && m.Device.KCV == proven.KCV
		return deviceReady && isSuitable(m.Device) && k.node.CanParticipate(m.ID)
	}
	return slices.DeleteFunc(local.SortedMembers(view), func(m *fsm.Member) bool { return !isReady(m) })
}
