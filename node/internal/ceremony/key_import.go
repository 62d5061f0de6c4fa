package ceremony

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// A key import is a ceremony that brings private keys from outside into the cluster. One member,
// the recipient, does the work:
//
//  1. An operator opens the ceremony with [Manager.OpenKeyImport]. The ceremony request identifies
//     the keys by their hashes, and contains a public key that the recipient has generated for this
//     ceremony.
//  2. The operator encrypts the keys to that public key, and [Manager.SendImportKeys] delivers them.
//  3. Once the ceremony is approved, the recipient decrypts the keys, wraps them under the DKEK and
//     commits the wrapped keys. See [runner.stepKeyImport].
//
// A software device can wrap a plaintext key itself. For any other device, the recipient gathers shares,
// combines the DKEK in the memory of its own process (the host), and wraps the keys there.
//
// Step 3 is the work of the ceremony's runner, a goroutine that repeats the step until the ceremony is
// closed. The runner retries after an ordinary error. An [approval.AbortError] makes the ceremony fail.

// MethodImportKeys is the peer call that delivers the encrypted keys of an import to its recipient.
const MethodImportKeys = "ceremony.keys"

// importKeysRequest is the request of [MethodImportKeys].
type importKeysRequest struct {
	Ceremony     fsm.CeremonyID `cbor:"1,keyasint"`
	AppliedIndex uint64         `cbor:"2,keyasint"` // the caller's applied log index; the recipient may lag behind it
	Sealed       []byte         `cbor:"3,keyasint"` // the keys, encrypted to the recipient
}

// KeyImporter is the part of package keys that a key import needs.
type KeyImporter interface {
	// CheckImportApprovals returns an error unless the import has the approvals that this node's
	// pinned approval rule and dual control setting require.
	CheckImportApprovals(view *fsm.View, row *fsm.Ceremony, terms *fsm.ImportTerms) error

	// ImportWrapped commits one wrapped key, and waits until enough devices hold it. If the key is
	// already in the replicated state, blob and public are ignored.
	ImportWrapped(
		ctx context.Context, terms *fsm.ImportTerms, key fsm.ImportedKey, blob []byte, public crypto.PublicKey,
	) error
}

// SetKeyImporter sets the [KeyImporter]. It must be called before [Manager.Start].
func (m *Manager) SetKeyImporter(importer KeyImporter) { m.keyImporter = importer }

// keyImportState records the recipient's progress, so that a failed step resumes where it stopped.
type keyImportState struct {
	wrapped  []wrappedKey // in the order of fsm.ImportTerms.Keys; nil until all keys are wrapped
	imported int          // the number of keys that are committed and held by enough devices
}

// A wrappedKey is an imported key that is ready to be committed.
type wrappedKey struct {
	blob   []byte           // the key, wrapped under the DKEK
	public crypto.PublicKey // nil for a symmetric key
}

// OpenKeyImport opens a ceremony in which recipient imports the private keys that terms describes.
//
// If the recipient has a software device, no shares are needed. One operator may then import the keys
// without approvals, unless dual control or the key's approval rule applies. OpenKeyImport records in
// terms.Alone whether that is allowed.
//
// For any other device, OpenKeyImport fails unless enough holders can release their shares.
func (m *Manager) OpenKeyImport(
	ctx context.Context, recipient *fsm.Member, terms *fsm.ImportTerms, options Options,
) (*Info, error) {
	options.Node = recipient.ID
	fill := func(ctx context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		request.Import = terms
		request.Rule = view.Rule(terms.Name).Ref() // the approval rule for the key's name, if any
		if devicekind.Named(recipient.Device.Kind).Software {
			terms.Alone = view.ImportsAlone(terms.Name)
			return nil
		}

		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		if err := m.checkSharesAvailable(ctx, source); err != nil {
			return err
		}
		request.Source = source.Ref()
		return nil
	}
	return m.Open(ctx, fsm.CeremonyKeyImport, options, fill)
}

// SendImportKeys delivers the encrypted keys of an import to its recipient, which holds them in
// memory until the ceremony is approved. It does not matter who sends the keys, because the
// recipient accepts only those that the ceremony request identifies.
func (m *Manager) SendImportKeys(ctx context.Context, id fsm.CeremonyID, encrypted []byte) error {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return err
	}
	row, _, err := lookupKeyImport(view, id)
	if err != nil {
		return err
	}

	call := importKeysRequest{Ceremony: id, AppliedIndex: view.Index(), Sealed: encrypted}
	recipient := row.Recipients[0]
	if recipient == m.node.ID() {
		_, err = m.handleImportKeys(ctx, nil /* caller, unused */, call)
		return err
	}
	err = m.callMember(ctx, recipient, MethodImportKeys, call, new(local.Empty))
	if err != nil && ctx.Err() == nil && !local.IsPeerResponse(err) { // the recipient is unreachable
		return local.NoResponseError(view, recipient, false /* hasSideEffects */, err)
	}
	return err
}

// lookupKeyImport returns a ceremony and its parsed request. It fails if the ceremony does not exist
// or is not a key import.
func lookupKeyImport(view *fsm.View, id fsm.CeremonyID) (*fsm.Ceremony, *fsm.CeremonyRequest, error) {
	row, ok := view.Ceremony(id)
	if !ok {
		return nil, nil, local.CeremonyNotFound(id)
	}
	if row.Kind != fsm.CeremonyKeyImport {
		return nil, nil, local.BadRequest("ceremony %v is a %s, not a key import", id, row.Kind)
	}
	request, err := fsm.ParseCeremonyRequest(row.Open)
	return row, request, err
}

// handleImportKeys serves [MethodImportKeys] on the recipient. It checks the keys, stores them in
// memory in their encrypted form, and wakes the ceremony's runner.
func (m *Manager) handleImportKeys(ctx context.Context, _ *fsm.Member, call importKeysRequest) (local.Empty, error) {
	m.waitAppliedBestEffort(ctx, call.AppliedIndex)
	row, request, err := lookupKeyImport(m.node.View(), call.Ceremony)
	if err != nil {
		return local.Empty{}, err
	}
	if row.Outcome == fsm.OutcomeSuccess {
		return local.Empty{}, nil // a retry of a call that has succeeded
	}
	if row.Outcome != fsm.OutcomeOpen {
		return local.Empty{}, &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("ceremony %v is closed: %s", row.ID, row.Outcome),
		}
	}

	// Decrypt the keys now only to reject wrong ones while the sender is still waiting.
	keys, err := m.decryptImportKeys(row, request, call.Sealed)
	if errors.Is(err, ErrLost) {
		err = &fsm.Error{Code: fsm.WrongState, Message: api.Plain(hints.Explain(err))}
	}
	if err != nil {
		return local.Empty{}, err
	}
	plainkey.Wipe(keys...)

	m.mu.Lock()
	if prepared := m.recipientKeys[row.ID]; prepared != nil {
		prepared.encryptedImportKeys = call.Sealed
	}
	m.mu.Unlock()
	m.ensureRunner(row.ID).wake()
	return local.Empty{}, nil
}

// decryptImportKeys decrypts the keys of an import, and checks that they are the ones that request
// identifies. The caller must wipe them. The error is [ErrLost] if this node does not have the
// decryption key, which does not survive a restart.
func (m *Manager) decryptImportKeys(
	row *fsm.Ceremony, request *fsm.CeremonyRequest, encrypted []byte,
) ([]plainkey.Key, error) {
	recipientKey := m.recipientKeyFor(row.ID)
	if recipientKey == nil {
		return nil, ErrLost
	}
	keys, err := plainkey.Open(recipientKey, fsm.HashCeremonyRequest(row.Open), encrypted, request.Import.Type)
	if err != nil {
		return nil, local.BadRequest("%v", err)
	}
	// Source is the hash that identifies a key.
	isSameKey := func(got plainkey.Key, want fsm.ImportedKey) bool { return got.Source == want.Source }
	if !slices.EqualFunc(keys, request.Import.Keys, isSameKey) {
		plainkey.Wipe(keys...)
		return nil, local.BadRequest("the submitted keys do not match those listed in ceremony %v: "+
			"submit the original keys, or open a new import", row.ID)
	}
	return keys, nil
}

// encryptedImportKeysFor returns the encrypted keys that this node has received for a ceremony, or
// nil if it has none.
func (m *Manager) encryptedImportKeysFor(id fsm.CeremonyID) []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	if prepared := m.recipientKeys[id]; prepared != nil {
		return prepared.encryptedImportKeys
	}
	return nil
}

// stepKeyImport advances a key import. On the recipient it wraps all keys, commits them one by one,
// and closes the ceremony. On other nodes it does nothing. The runner calls it repeatedly, so it
// returns nil when it has to wait.
func (r *runner) stepKeyImport(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, request *fsm.CeremonyRequest,
) (err error) {
	terms, state := request.Import, &r.keyImport
	if !slices.Contains(row.Recipients, r.node.ID()) {
		return nil
	}

	if state.wrapped == nil && r.manager.recipientKeyFor(r.id) == nil {
		// The keys are not wrapped yet, and the key that decrypts them is gone, so this node was
		// restarted. The ceremony can still succeed if all keys were committed before the restart.
		if view, err = r.node.LatestView(ctx); err != nil {
			return err
		}
		if len(view.ImportsLeft(terms)) > 0 {
			return r.confirmKeyLost(ctx) // returns ErrLost, which closes the ceremony if it is still open
		}
		state.wrapped = make([]wrappedKey, len(terms.Keys)) // ImportWrapped needs no blob for a committed key
	}
	if state.wrapped == nil {
		state.wrapped, err = r.wrapImportKeys(ctx, view, row, request)
		if err != nil || state.wrapped == nil {
			return err // nil if the keys or the approvals have yet to arrive
		}
	}
	return r.commitImportKeysAndClose(ctx, terms)
}

// commitImportKeysAndClose commits the wrapped keys that are not imported yet, and then closes the ceremony.
func (r *runner) commitImportKeysAndClose(ctx context.Context, terms *fsm.ImportTerms) error {
	state := &r.keyImport
	for ; state.imported < len(terms.Keys); state.imported++ {
		view := r.node.View()
		row, ok := view.Ceremony(r.id)
		if !ok || !row.Live(max(view.Time(), r.node.Now().UnixMilli())) {
			return nil // the ceremony was closed or has expired
		}
		key := terms.Keys[state.imported]
		r.setActivity(fmt.Sprintf("importing %s@%d", terms.Name, key.Version))
		wrapped := state.wrapped[state.imported]
		task := device.WriteTask{Action: fmt.Sprintf("import %s@%d", terms.Name, key.Version), Ceremony: r.id}
		err := r.manager.device.LimitWrites(ctx, task, func() error {
			return r.manager.keyImporter.ImportWrapped(ctx, terms, key, wrapped.blob, wrapped.public)
		})
		if err != nil {
			return abortIfPermanent(fmt.Errorf("%s@%d: %w", terms.Name, key.Version, err))
		}
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, "" /* detail */)
}

// abortIfPermanent converts err to an [approval.AbortError] if a retry cannot succeed: either the request
// was definitely refused, or the device does not support the key. It returns any other err, including nil,
// unchanged.
func abortIfPermanent(err error) error {
	isRefusal := errors.As(err, new(*fsm.Error)) && !errors.Is(err, replog.ErrOutcomeUnknown)
	if isRefusal || errors.Is(err, hsm.ErrUnsupported) {
		return &approval.AbortError{Detail: api.Plain(hints.Explain(err))}
	}
	return err
}

// wrapImportKeys verifies the approvals of an import, and returns its keys wrapped under the DKEK.
// It returns nil, nil while the keys or the approvals have yet to arrive. Once the keys are wrapped,
// it wipes the ceremony's secrets: the decryption key, and any shares of the DKEK that were gathered.
func (r *runner) wrapImportKeys(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, request *fsm.CeremonyRequest,
) (wrapped []wrappedKey, err error) {
	encrypted := r.manager.encryptedImportKeysFor(r.id)
	if row.Approved == 0 || encrypted == nil { // Approved is a log index, or 0 before the approval
		r.setActivity("waiting for approvals and for the keys to import")
		return nil, nil
	}

	if err := r.manager.keyImporter.CheckImportApprovals(view, row, request.Import); err != nil {
		return nil, abortIfPermanent(err)
	}
	// An import that is marked Alone needs no approvals, so verified stays nil. It is used only to gather
	// shares, which such an import does not do.
	var verified *approval.VerifiedCeremony
	if !request.Import.Alone {
		if verified, err = r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id); err != nil {
			return nil, err
		}
	}

	if wrapped, err = r.wrapInDeviceOrHost(ctx, view, row, request, verified, encrypted); err != nil {
		return nil, err
	}
	r.wipeSecrets()
	return wrapped, r.node.Failpoint(ctx, "keys wrapped")
}

// wrapInDeviceOrHost decrypts the keys of an import and wraps them under the DKEK. If request names no
// sharing as its source, this node's software device wraps them. Otherwise the host does, after it has
// gathered shares of that sharing.
func (r *runner) wrapInDeviceOrHost(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, request *fsm.CeremonyRequest,
	verified *approval.VerifiedCeremony, encrypted []byte,
) (wrapped []wrappedKey, err error) {
	// Choose a format of wrapped key that this node's device supports.
	blobKind := device.BlobKindForPlaintext(r.manager.device.Capabilities().BlobKinds)
	if request.Source == (fsm.SharingRef{}) {
		wrap := func(key keyblob.PrivateKey) ([]byte, error) { return r.manager.device.WrapPlain(ctx, key, blobKind) }
		wrapped, err = r.manager.decryptAndWrapImportKeys(row, request, encrypted, wrap)
		return wrapped, abortIfPermanent(err)
	}

	if err := r.checkTargetDevice(ctx, request); err != nil {
		return nil, err
	}
	// wrapper holds the wrapping keys that withGatheredDKEK derives from the DKEK.
	wrapInHost := func(wrapper *keyblob.Keys, _ []dkek.NodeID) (err error) {
		wrap := wrapper.Wrap
		if blobKind == hsm.BlobPKCS11 {
			wrap = wrapper.WrapForToken
		}
		wrapped, err = r.manager.decryptAndWrapImportKeys(row, request, encrypted, wrap)
		return abortIfPermanent(err)
	}
	err = r.withGatheredDKEK(ctx, view, verified, fsm.ReleaseGather, wrapInHost)
	return wrapped, err
}

// decryptAndWrapImportKeys decrypts the keys of an import, passes each to wrap, and wipes the plaintext.
func (m *Manager) decryptAndWrapImportKeys(
	row *fsm.Ceremony, request *fsm.CeremonyRequest, encrypted []byte, wrap func(keyblob.PrivateKey) ([]byte, error),
) ([]wrappedKey, error) {
	keys, err := m.decryptImportKeys(row, request, encrypted)
	if err != nil {
		return nil, err
	}
	defer plainkey.Wipe(keys...)

	wrapped := make([]wrappedKey, len(keys))
	for i := range keys {
		if wrapped[i].public, err = device.ParsePublicKey(keys[i].Public); err != nil {
			return nil, err
		}
		if wrapped[i].blob, err = wrap(keys[i].Private); err != nil {
			return nil, err
		}
	}
	return wrapped, nil
}
