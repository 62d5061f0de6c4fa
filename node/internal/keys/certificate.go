package keys

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// SetCertificate replaces the X.509 certificate chain that the cluster stores for a version of a key
// pair. ref is NAME@VERSION, or NAME for the newest version.
//
// der lists the DER-encoded certificates, starting with the one for the version's public key, each
// followed by its issuer. An empty list removes the chain. SetCertificate does not check whether the
// chain is trusted or has expired.
func (k *Keys) SetCertificate(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string, der [][]byte,
) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	name, _, err := SplitVersion(ref)
	if err != nil {
		return err
	}
	if len(der) > fsm.MaxChainCertificates || len(slices.Concat(der...)) > fsm.MaxChainBytes {
		return &api.Error{
			Code: api.CodeTooLarge,
			Message: fmt.Sprintf("the certificate chain is too large: the limits are %d certificates and %d bytes",
				fsm.MaxChainCertificates, fsm.MaxChainBytes),
			Hint: "leave out the root, and certificates that belong to other chains",
		}
	}

	view, err := k.node.LatestView(ctx) // another node may just have created the version
	if err != nil {
		return err
	}
	if err := k.node.Authorise(view, caller, fsm.Manage, name); err != nil {
		return err
	}
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return err
	}
	if key.Type.Symmetric() {
		return local.BadRequest("key %s is of type %s: only a key pair can have a certificate", name, key.Type)
	}
	chain, err := certs.ParseChain(version.Material.Public, der)
	if err != nil {
		return local.BadRequest("%s@%d: %s", name, version.N, api.OneLine(err.Error()))
	}

	body := &fsm.KeyCertificate{Name: name, Version: version.N, Public: version.Material.Fingerprint()}
	if len(chain) > 0 {
		// The state machine rejects negative times, so dates before 1970 are clamped.
		expires, warnFrom := chain.Expiry()
		body.Expires = max(0, expires.UnixMilli())
		body.Notice = max(0, warnFrom.UnixMilli())
		body.Chain = der
		body.Subject = text.Truncate(api.OneLine(chain[0].Subject.String()), fsm.MaxShortTextLen)
	}
	// proposeChange obtains any required approvals and proposes the command to Raft. body already has the
	// key's name and version number, so the callback ignores its arguments.
	return k.proposeChange(ctx, caller, requestID, name, func(string, uint64) fsm.Body { return body })
}

// storeImportedCertificate stores the certificate that came with an imported version. It does nothing
// if the version already has a chain. It also ignores a certificate that is empty, malformed, too large
// or for another key.
func (k *Keys) storeImportedCertificate(
	ctx context.Context, caller local.Caller, version *fsm.Version, certificate []byte,
) error {
	view := k.node.View()
	key, ok := view.KeyByID(version.Key)
	if !ok || view.Chain(version.Key, version.N) != nil {
		return nil
	}
	if !device.IsStorableCertificate(version.Material.Public, certificate) {
		return nil
	}
	ref := FormatVersionRef(key.Name, uint32(version.N))
	return k.SetCertificate(ctx, caller, local.NewRequestID(), ref, [][]byte{certificate})
}

// CertificateChain returns a deep copy of the certificate chain of the given version of key, leaf
// first. It returns a "not found" error if the version has no chain.
func CertificateChain(view *fsm.View, key *fsm.Key, number uint64) ([][]byte, error) {
	chain := view.Chain(key.ID, number)
	if chain == nil {
		return nil, local.NotFound("%s@%d has no certificate", key.Name, number)
	}
	// The outer slice is new, but the certificates in it are shared with the replicated state.
	for i := range chain {
		chain[i] = slices.Clone(chain[i])
	}
	return chain, nil
}
