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
	"github.com/keycustodian/keycustodian/internal/keys/signature"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// An export hands one key version, still wrapped under the DKEK, to one recipient. The file can be
// loaded into a SmartCard-HSM that has the same DKEK. Destroying the version later does not affect
// that copy, so operators must approve the export in a ceremony.
//
// ExportTerms describes the export in the ceremony request. Once the ceremony is approved, the
// recipient calls Export to fetch the file, and may do so repeatedly until the ceremony expires.

// ExportTerms returns a function that completes the request for an export ceremony. The function
// records the recipient, the version that ref denotes, and the key's approval rule. It fails if the
// version is destroyed or no SmartCard-HSM could load it.
//
// ref is NAME@VERSION, or NAME for the newest version.
func (k *Keys) ExportTerms(
	ctx context.Context, recipient local.Caller, ref string,
) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	name, _, err := SplitVersion(ref)
	if err != nil {
		return nil, err
	}
	// A restore from an older backup may have dropped the key's rule from the state. The nodes that have
	// pinned the rule then propose it again.
	if err := k.awaitRuleRestored(ctx, name); err != nil {
		return nil, err
	}

	return func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		key, version, err := FindVersion(view, ref)
		switch {
		case err != nil:
			return err
		case !keyblob.TypeOf(key.Type.Family()).OfVendor(): // not a type that a SmartCard-HSM reads
			return local.BadRequest(
				"cannot export key %s: exported files are for a SmartCard-HSM, which does not support type %s",
				key.Name, key.Type)
		case version.Material.BlobKind != hsm.BlobSmartCardHSM:
			return local.BadRequest(
				"cannot export %s@%d: it is wrapped as %q, a format that a SmartCard-HSM cannot read",
				key.Name, version.N, version.Material.BlobKind)
		case !version.State.Live():
			return &fsm.Error{
				Code:    fsm.WrongState,
				Message: fmt.Sprintf("%s@%d is %s", key.Name, version.N, version.State),
			}
		}
		request.Export = &fsm.KeyExport{
			Key:  key.ID,
			Name: key.Name,
			N:    version.N,
			Type: key.Type,
			Blob: sha256.Sum256(version.Material.Blob),
			To:   recipient.Fingerprint,
		}
		request.Rule = view.Rule(key.Name).Ref()
		return nil
	}, nil
}

// Export returns the file for the approved export ceremony with the given ID, in the format that
// "sc-hsm-tool --unwrap-key" reads. The caller must be the ceremony's recipient.
//
// Each call commits a record of the export before it returns the file. The audit log may therefore
// show an export whose file was not delivered, but no file is delivered without a record.
func (k *Keys) Export(ctx context.Context, caller local.Caller, id fsm.CeremonyID) ([]byte, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	view, err := k.node.LatestView(ctx)
	if err != nil {
		return nil, operr.Wrap(err, "export key")
	}
	if err := requireOperatorOrHost(view, caller, "export"); err != nil {
		return nil, operr.Wrap(err, "export key")
	}
	verified, version, err := k.verifyExportApproval(view, caller, id)
	if err != nil {
		return nil, operr.Wrap(err, "export key")
	}

	export := verified.Request.Export
	file, err := k.buildExportFile(ctx, view, export, version)
	if err != nil {
		return nil, operr.Wrap(err, "export key %s", export.Name)
	}
	if err := k.commitExport(ctx, id, caller); err != nil {
		return nil, operr.Wrap(err, "export key %s", export.Name)
	}
	if err := k.node.Failpoint(ctx, "export committed"); err != nil { // tests can pause or crash the node here
		return nil, operr.Wrap(err, "export key %s", export.Name)
	}
	return file, nil
}

// verifyExportApproval verifies that a ceremony permits an export to caller, and returns the ceremony
// and the version to export.
//
// A malicious leader can forge view. The signatures are therefore verified over the exact bytes of the
// request, against the operators and the rule that this node has pinned. The expiry is checked against
// this node's clock as well as the log time.
func (k *Keys) verifyExportApproval(
	view *fsm.View, caller local.Caller, id fsm.CeremonyID,
) (*approval.VerifiedCeremony, *fsm.Version, error) {
	if err := precheckExportCeremony(view, id); err != nil {
		return nil, nil, err
	}
	verified, err := k.pinnedOperators.VerifyCurrentApproval(view, id)
	if err != nil {
		return nil, nil, &fsm.Error{Code: fsm.NotAllowed, Message: err.Error()}
	}

	export := verified.Request.Export
	ceremony := verified.Row // the record in the replicated state
	switch outcome := ceremony.Outcome; {
	case verified.Request.Kind != fsm.CeremonyKeyExport || export == nil:
		return nil, nil, local.BadRequest("ceremony %v is not a key export", id)
	case export.To != caller.Fingerprint:
		recipient, _ := local.LookupCaller(view, export.To)
		return nil, nil, &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v permits the export only to %s (%s), who must fetch the file",
				id, recipient.Name, export.To),
		}
	case outcome != fsm.OutcomeOpen && outcome != fsm.OutcomeSuccess: // success: it was fetched before
		return nil, nil, &fsm.Error{
			Code:    fsm.WrongState,
			Message: fmt.Sprintf("ceremony %v is closed: %s; request a new export", id, outcome),
		}
	}

	version, err := view.Exported(export) // fails unless view has exactly the approved version and blob
	if err != nil {
		return nil, nil, err
	}
	key, _ := view.Key(export.Name) // Exported has checked that the key exists
	// The operators' signatures were verified above. If the key has an approval rule, the ceremony must
	// satisfy that too.
	rule, err := k.rules.RuleFor(view, key, version)
	if err != nil {
		return verified, version, err
	}
	_, err = k.rules.VerifyApproval(view, rule, ceremony) // also rejects an expired ceremony
	return verified, version, err
}

// precheckExportCeremony returns a precise error for common mistakes: the ceremony does not exist, is
// of another kind, or still needs approvals. It trusts view, so passing it does not permit an export.
func precheckExportCeremony(view *fsm.View, id fsm.CeremonyID) error {
	ceremony, ok := view.Ceremony(id)
	switch {
	case !ok:
		return local.CeremonyNotFound(id)
	case ceremony.Kind != fsm.CeremonyKeyExport:
		return local.BadRequest("ceremony %v is of kind %s, not a key export", id, ceremony.Kind)
	case !isCeremonyApproved(ceremony) && ceremony.Outcome == fsm.OutcomeOpen:
		return &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("ceremony %v is not approved: %d of the operators have signed; "+
				"fetch the exported key once enough have approved",
				id, len(ceremony.Approvals)),
		}
	}
	return nil
}

// buildExportFile returns the export file for version.
//
// OpenSC, which provides sc-hsm-tool, reads the public key of a key pair from a certificate or a
// certificate request in the file. If the version has no usable certificate, the key must therefore
// sign a request, which is only possible in a device. [keyfile.Write] decides whether a request is
// needed, so a key pair is loaded into this node's device in either case.
func (k *Keys) buildExportFile(
	ctx context.Context, view *fsm.View, export *fsm.KeyExport, version *fsm.Version,
) ([]byte, error) {
	key, ok := view.KeyByID(export.Key)
	if !ok {
		return nil, local.NotFound("key %s no longer exists", export.Name)
	}
	public, err := device.VersionPublicKey(version)
	if err != nil {
		return nil, err
	}
	file := keyfile.Key{
		Blob:   version.Material.Blob,
		Type:   key.Type,
		Public: public,
		Label:  text.Truncate(fmt.Sprintf("%s@%d", key.Name, version.N), hsm.MaxLabel),
	}
	// An imported key can retain its original PKCS #11 ID and label, which denote only version 1.
	if version.N == 1 {
		copyIdentityToFile(key, &file)
	}
	if key.Type.Symmetric() {
		return keyfile.Write(file, nil) // there is no request to sign
	}
	if chain := view.Chain(key.ID, version.N); chain != nil {
		file.Certificate = chain[0]
	}

	loaded, err := k.device.Slots().AcquireKey(ctx, key, version, true /* evict */)
	if err != nil {
		return nil, fmt.Errorf("cannot load the key into this node's device to sign its certificate request: %w", err)
	}
	defer k.device.Slots().ReleaseKey(loaded)
	options := hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}
	if key.Type.Family() == hsm.FamilyRSA {
		options.Scheme = hsm.PKCS1v15
	}
	return keyfile.Write(file, func(digest []byte) ([]byte, error) {
		der, err := k.device.SignCSR(ctx, loaded, digest, options)
		return signature.Normalise(key.Type, der), err
	})
}

// commitExport records in the cluster that the file is being handed to caller. It does so by closing
// the ceremony as a success, which the state machine accepts and audits once for each fetch.
func (k *Keys) commitExport(ctx context.Context, id fsm.CeremonyID, caller local.Caller) error {
	node := k.node
	signed, err := fsm.SignStatement(node.CurrentKey().Signer, fsm.DomainClose, &fsm.CloseStatement{
		Cluster:  node.ClusterID(),
		Ceremony: id,
		Node:     node.ID(),
		Outcome:  fsm.OutcomeSuccess,
		Detail:   text.Truncate(fmt.Sprintf("handed to %s by %s", caller.Name, node.Name()), fsm.MaxReasonLen),
	})
	if err != nil {
		return err
	}
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err = node.ProposeAsSelf(ctx, &fsm.CeremonyClose{Signed: signed})
	return err
}
