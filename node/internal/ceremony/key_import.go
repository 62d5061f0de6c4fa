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
	"github.com/keycustodian/keycustodian/internal/cluster/plainkey"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// MethodImportKeys hands the encrypted keys of an import to its recipient.
const MethodImportKeys = "ceremony.keys"

type importKeysRequest struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Index    uint64         `cbor:"2,keyasint"` // applied at the caller: the recipient may lag
	Sealed   []byte         `cbor:"3,keyasint"`
}

// KeyImporter is what an import needs of package keys.
type KeyImporter interface {
	CheckImportApprovals(view *fsm.View, row *fsm.Ceremony, terms *fsm.ImportTerms) error
	ImportWrapped(ctx context.Context, terms *fsm.ImportTerms, key fsm.ImportedKey, blob []byte, public crypto.PublicKey) error
}

// SetKeyImporter sets the Importer. Call it before Start.
func (c *Manager) SetKeyImporter(importer KeyImporter) { c.keyImporter = importer }

// keyImportState is what the recipient has done of an import.
type keyImportState struct {
	wrapped  []wrappedKey // all keys, once they are wrapped
	imported int          // keys that are committed, and in enough devices
}

type wrappedKey struct {
	blob   []byte
	public crypto.PublicKey
}

// OpenKeyImport opens the import of private keys by a member. It takes shares unless that member's device can wrap them.
func (c *Manager) OpenKeyImport(ctx context.Context, to *fsm.Member, terms *fsm.ImportTerms, options Options) (*Info, error) {
	options.Node = to.ID
	return c.Open(ctx, fsm.CeremonyKeyImport, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		o.Import, o.Rule = terms, view.Rule(terms.Name).Ref()
		if devicekind.Named(to.Device.Kind).Software {
			terms.Alone = view.ImportsAlone(terms.Name)
			return nil
		}
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		if refused := c.checkSharesAvailable(ctx, source); refused != nil {
			return refused
		}
		o.Source = source.Ref()
		return nil
	})
}

// SendImportKeys hands the encrypted keys of an import to its recipient, which keeps them in memory until the ceremony
// is approved. It does not matter who sends them: the Open says which keys they are.
func (c *Manager) SendImportKeys(ctx context.Context, id fsm.CeremonyID, sealed []byte) error {
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return err
	}
	row, _, err := lookupKeyImport(view, id)
	if err != nil {
		return err
	}
	q, to := importKeysRequest{Ceremony: id, Index: view.Index(), Sealed: sealed}, row.Recipients[0]
	if to == c.node.ID() {
		_, err = c.handleImportKeys(ctx, nil, q)
	} else if err = c.callMember(ctx, to, MethodImportKeys, q, new(local.Empty)); err != nil && ctx.Err() == nil && !local.IsPeerResponse(err) {
		err = local.NoResponseError(view, to, false, err)
	}
	return err
}

func lookupKeyImport(view *fsm.View, id fsm.CeremonyID) (*fsm.Ceremony, *fsm.CeremonyRequest, error) {
	row, ok := view.Ceremony(id)
	if !ok {
		return nil, nil, local.CeremonyNotFound(id)
	}
	if row.Kind != fsm.CeremonyKeyImport {
		return nil, nil, local.BadRequest("ceremony %v is a %s and imports no key", id, row.Kind)
	}
	open, err := fsm.ParseCeremonyRequest(row.Open)
	return row, open, err
}

func (c *Manager) handleImportKeys(ctx context.Context, _ *fsm.Member, q importKeysRequest) (local.Empty, error) {
	c.waitAppliedBestEffort(ctx, q.Index)
	row, open, err := lookupKeyImport(c.node.View(), q.Ceremony)
	switch {
	case err != nil || row.Outcome == fsm.OutcomeSuccess: // the request was repeated
		return local.Empty{}, err
	case row.Outcome != fsm.OutcomeOpen:
		return local.Empty{}, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("ceremony %v is closed: %s", row.ID, row.Outcome)}
	}
	keys, err := c.decryptImportKeys(row, open, q.Sealed)
	if errors.Is(err, ErrLost) {
		err = &fsm.Error{Code: fsm.WrongState, Message: api.Plain(err.Error())}
	}
	if err != nil {
		return local.Empty{}, err
	}
	plainkey.Wipe(keys...)
	c.mu.Lock()
	if k := c.recipientKeys[row.ID]; k != nil {
		k.encryptedImportKeys = q.Sealed
	}
	c.mu.Unlock()
	c.ensureRunner(row.ID).wake()
	return local.Empty{}, nil
}

// decryptImportKeys decrypts the keys of an import, and checks that they are those of its Open. The caller wipes them.
func (c *Manager) decryptImportKeys(row *fsm.Ceremony, open *fsm.CeremonyRequest, sealed []byte) ([]plainkey.Key, error) {
	with := c.recipientKeyFor(row.ID)
	if with == nil {
		return nil, ErrLost
	}
	keys, err := plainkey.Open(with, fsm.HashCeremonyRequest(row.Open), sealed, open.Import.Type)
	if err != nil {
		return nil, local.BadRequest("%v", err)
	}
	if !slices.EqualFunc(keys, open.Import.Keys, func(k plainkey.Key, named fsm.ImportedKey) bool { return k.Source == named.Source }) {
		plainkey.Wipe(keys...)
		return nil, local.BadRequest("these are other keys than ceremony %v names", row.ID)
	}
	return keys, nil
}

// encryptedImportKeysFor returns what SendImportKeys has left here, or nil.
func (c *Manager) encryptedImportKeysFor(id fsm.CeremonyID) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	if k := c.recipientKeys[id]; k != nil {
		return k.encryptedImportKeys
	}
	return nil
}

// stepKeyImport does the recipient's part of a key import: it wraps all keys, commits one after the other, and closes.
func (r *runner) stepKeyImport(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) (err error) {
	terms, step := open.Import, &r.keyImport
	if !slices.Contains(row.Recipients, r.node.ID()) {
		return nil
	}
	if step.wrapped == nil && r.manager.recipientKeyFor(r.id) == nil { // after a start
		if view, err = r.node.LatestView(ctx); err != nil {
			return err
		}
		if len(view.ImportsLeft(terms)) > 0 {
			return r.confirmKeyLost(ctx)
		}
		step.wrapped = make([]wrappedKey, len(terms.Keys))
	}
	if step.wrapped == nil {
		if step.wrapped, err = r.wrapImportKeys(ctx, view, row, open); step.wrapped == nil {
			return err
		}
	}
	for ; step.imported < len(terms.Keys); step.imported++ {
		view = r.node.View()
		if now, ok := view.Ceremony(r.id); !ok || !now.Live(max(view.Time(), r.node.Now().UnixMilli())) {
			return nil
		}
		key := terms.Keys[step.imported]
		r.setActivity(fmt.Sprintf("importing %s@%d", terms.Name, key.Version))
		wrapped := step.wrapped[step.imported]
		if err := r.manager.keyImporter.ImportWrapped(ctx, terms, key, wrapped.blob, wrapped.public); err != nil {
			return abortIfPermanent(fmt.Errorf("%s@%d: %w", terms.Name, key.Version, err))
		}
	}
	return r.closeCeremony(ctx, fsm.OutcomeSuccess, "")
}

// abortIfPermanent makes an error end the ceremony if another try would get the same answer.
func abortIfPermanent(err error) error {
	if errors.As(err, new(*fsm.Error)) && !errors.Is(err, replog.ErrOutcomeUnknown) || errors.Is(err, hsm.ErrUnsupported) {
		return &approval.AbortError{Detail: api.Plain(err.Error())}
	}
	return err
}

// wrapImportKeys returns the keys of an import wrapped under the DKEK, or nil while they or the approvals are missing.
// From then on this node has no key and no share in the clear.
func (r *runner) wrapImportKeys(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) (wrapped []wrappedKey, err error) {
	sealed := r.manager.encryptedImportKeysFor(r.id)
	if row.Approved == 0 || sealed == nil {
		r.setActivity("waiting for approvals, and for the keys")
		return nil, nil
	}
	if err := r.manager.keyImporter.CheckImportApprovals(view, row, open.Import); err != nil {
		return nil, abortIfPermanent(err)
	}
	var a *approval.VerifiedCeremony
	if !open.Import.Alone {
		if a, err = r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id); err != nil {
			return nil, err
		}
	}
	kind := device.BlobKindForPlaintext(r.manager.device.Capabilities().BlobKinds)
	wrapAll := func(wrap func(keyblob.PrivateKey) ([]byte, error)) error {
		keys, err := r.manager.decryptImportKeys(row, open, sealed)
		defer plainkey.Wipe(keys...)
		wrapped = make([]wrappedKey, len(keys))
		for i := 0; i < len(keys) && err == nil; i++ {
			if wrapped[i].public, err = device.ParsePublicKey(keys[i].Public); err == nil {
				wrapped[i].blob, err = wrap(keys[i].Private)
			}
		}
		return abortIfPermanent(err)
	}
	if open.Source == (fsm.SharingRef{}) {
		err = wrapAll(func(key keyblob.PrivateKey) ([]byte, error) { return r.manager.device.WrapPlain(ctx, key, kind) })
	} else if err = r.checkTargetDevice(ctx, open); err == nil {
		err = r.withGatheredDKEK(ctx, view, a, fsm.ReleaseGather, func(under *keyblob.Keys, _ []dkek.NodeID) error {
			return wrapAll(func(key keyblob.PrivateKey) ([]byte, error) {
				if kind == hsm.BlobPKCS11 {
					return under.WrapForToken(key)
				}
				return under.Wrap(key)
			})
		})
	}
	if err != nil {
		return nil, err
	}
	r.wipeSecrets()
	return wrapped, r.node.Failpoint(ctx, "keys wrapped")
}
