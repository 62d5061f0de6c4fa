package keys

import (
	"context"
	"crypto"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// ExportTerms returns the function that writes into an export's Open which key is let out, and to
// whom.
func (k *Keys) ExportTerms(ctx context.Context, to local.Caller, ref string) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyImport, "an export of a key"); err != nil { // exports came with imports
		return nil, err
	}
	name, _, err := SplitVersion(ref)
	if err == nil {
		err = k.awaitRuleRestored(ctx, name)
	}
	if err != nil {
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		key, version, err := FindVersion(view, ref)
		switch {
		case err != nil:
			return err
		case !keyblob.TypeOf(key.Type.Family()).OfVendor():
			return local.BadRequest("key %s is of type %s, which no SmartCard-HSM supports, so nothing could read its file", key.Name, key.Type)
		case version.Material.BlobKind != hsm.BlobSmartCardHSM:
			return local.BadRequest("%s@%d is wrapped as %q, not as a SmartCard-HSM does it, so nothing could read its file",
				key.Name, version.N, version.Material.BlobKind)
		case !version.State.Live():
			return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is %s", key.Name, version.N, version.State)}
		}
		o.Export = &fsm.KeyExport{Key: key.ID, Name: key.Name, N: version.N, Type: key.Type, Blob: sha256.Sum256(version.Material.Blob), To: to.Fingerprint}
		o.Rule = view.Rule(key.Name).Ref()
		return nil
	}, nil
}

// Export returns the file of an approved export, in the form that sc-hsm-tool --unwrap-key reads.
// Each time, it first commits that the file is handed out.
func (k *Keys) Export(ctx context.Context, caller local.Caller, id fsm.CeremonyID) ([]byte, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return nil, operr.Wrap(err, "export key")
	}
	if err := requireOperatorOrHost(view, caller, "exports"); err != nil {
		return nil, operr.Wrap(err, "export key")
	}
	a, version, err := k.verifyExportApproval(view, caller, id)
	if err != nil {
		return nil, operr.Wrap(err, "export key")
	}
	file, err := k.buildExportFile(ctx, view, a.Request.Export, version)
	if err == nil {
		err = k.commitExport(ctx, id, caller)
	}
	if err == nil {
		err = k.node.Failpoint(ctx, "export committed")
	}
	if err != nil {
		return nil, operr.Wrap(err, "export key %s", a.Request.Export.Name)
	}
	return file, nil
}

// verifyExportApproval does all checks of an export, with this node's own pins, its own clock and the exact
// bytes that operators signed.
func (k *Keys) verifyExportApproval(view *fsm.View, caller local.Caller, id fsm.CeremonyID) (*approval.VerifiedCeremony, *fsm.Version, error) {
	if row, ok := view.Ceremony(id); !ok {
		return nil, nil, local.CeremonyNotFound(id)
	} else if row.Kind != fsm.CeremonyKeyExport {
		return nil, nil, local.BadRequest("ceremony %v is a %s and exports no key", id, row.Kind)
	} else if row.Approved == 0 && row.Outcome == fsm.OutcomeOpen {
		return nil, nil, &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("ceremony %v is not approved: %d of the operators have signed", id, len(row.Approvals)),
		}
	}
	a, err := k.pinnedOperators.VerifyCurrentApproval(view, id)
	if err != nil {
		return nil, nil, &fsm.Error{Code: fsm.NotAllowed, Message: err.Error()}
	}
	switch outcome := a.Row.Outcome; {
	case a.Request.Kind != fsm.CeremonyKeyExport || a.Request.Export == nil:
		return nil, nil, local.BadRequest("ceremony %v exports no key", id)
	case a.Request.Export.To != caller.Fingerprint:
		to, _ := local.LookupCaller(view, a.Request.Export.To)
		return nil, nil, &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("ceremony %v lets the key out only to %s (%s)", id, to.Name, a.Request.Export.To)}
	case outcome != fsm.OutcomeOpen && outcome != fsm.OutcomeSuccess:
		return nil, nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("ceremony %v is closed: %s", id, outcome)}
	}
	version, err := view.Exported(a.Request.Export)
	if err != nil {
		return nil, nil, err
	}
	key, _ := view.Key(a.Request.Export.Name) // Exported has found it
	rule, err := k.rules.RuleFor(view, key, version)
	if err == nil {
		_, err = k.rules.VerifyApproval(view, rule, a.Row) // which also refuses a ceremony that has expired
	}
	return a, version, err
}

// buildExportFile puts the file together. A key pair signs the certificate request in the file, which
// this node's device must do: the private half never leaves a device unwrapped.
func (k *Keys) buildExportFile(ctx context.Context, view *fsm.View, e *fsm.KeyExport, version *fsm.Version) ([]byte, error) {
	key, ok := view.KeyByID(e.Key)
	if !ok {
		return nil, local.NotFound("key %s is gone", e.Name)
	}
	public, err := device.VersionPublicKey(version)
	if err != nil {
		return nil, err
	}
	file := keyfile.Key{Blob: version.Material.Blob, Type: key.Type, Public: public, Label: text.Clip(fmt.Sprintf("%s@%d", key.Name, version.N), hsm.MaxLabel)}
	if key.Type.Symmetric() {
		return keyfile.Write(file, nil)
	}
	if chain := view.Chain(key.ID, version.N); chain != nil {
		file.Certificate = chain[0]
	}
	d := k.device
	held, err := d.Slots().AcquireKey(ctx, key, version, true)
	if err != nil {
		return nil, fmt.Errorf("the key must sign its certificate request in this node's device: %w", err)
	}
	defer d.Slots().ReleaseKey(held)
	options := hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}
	if key.Type.Family() == hsm.FamilyRSA {
		options.Scheme = hsm.PKCS1v15
	}
	return keyfile.Write(file, func(digest []byte) ([]byte, error) {
		return d.SignCSR(ctx, held, digest, options)
	})
}

// commitExport records in the cluster who gets the file, before the file leaves. It does this by
// closing the ceremony, each time that the file is handed out.
func (k *Keys) commitExport(ctx context.Context, id fsm.CeremonyID, caller local.Caller) error {
	n := k.node
	signed, err := fsm.SignStatement(n.CurrentKey().Signer, fsm.DomainClose, &fsm.CloseStatement{
		Cluster: n.ClusterID(), Ceremony: id, Node: n.ID(), Outcome: fsm.OutcomeSuccess,
		Detail: text.Clip(fmt.Sprintf("handed to %s by %s", caller.Name, n.Name()), fsm.MaxReasonLen),
	})
	if err != nil {
		return err
	}
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = n.ProposeAsSelf(ctx, &fsm.CeremonyClose{Signed: signed})
	return err
}
