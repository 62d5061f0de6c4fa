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

// SetCertificate replaces the chain of NAME@VERSION, or of a key's newest version. An empty chain removes it.
func (k *Keys) SetCertificate(ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, der [][]byte) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	name, _, err := SplitVersion(ref)
	if err != nil {
		return err
	}
	if len(der) > fsm.MaxChainCertificates || len(slices.Concat(der...)) > fsm.MaxChainBytes {
		return &api.Error{Code: api.CodeTooLarge, Message: fmt.Sprintf("a chain has %d certificates and %d bytes at most", fsm.MaxChainCertificates, fsm.MaxChainBytes),
			Hint: "leave out the root, and certificates that belong to other chains"}
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyCertificate, "certificates"); err != nil { // it reads the newest state
		return err
	}
	view := k.node.View()
	if err := k.node.Authorise(view, caller, fsm.Manage, name); err != nil {
		return err
	}
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return err
	}
	if key.Type.Symmetric() {
		return local.BadRequest("key %s is of type %s: only a key pair has a certificate", name, key.Type)
	}
	chain, err := certs.Parse(version.Material.Public, der)
	if err != nil {
		return local.BadRequest("%s@%d: %s", name, version.N, api.OneLine(err.Error()))
	}
	body := &fsm.KeyCertificate{Name: name, Version: version.N, Public: version.Material.Fingerprint()}
	if len(chain) > 0 {
		expires, notice := chain.Expiry()
		body.Chain, body.Expires, body.Notice = der, max(0, expires.UnixMilli()), max(0, notice.UnixMilli())
		body.Subject = text.Clip(api.OneLine(chain[0].Subject.String()), fsm.MaxShortTextLen)
	}
	return k.proposeChange(ctx, caller, request, name, func(string, uint64) fsm.Body { return body })
}

// storeImportedCertificate stores the certificate that came with an imported version, unless that has one or it is unfit.
func (k *Keys) storeImportedCertificate(ctx context.Context, caller local.Caller, v *fsm.Version, certificate []byte) error {
	view := k.node.View()
	key, ok := view.KeyByID(v.Key)
	if !ok || view.Chain(v.Key, v.N) != nil || view.CommandVersion() < fsm.MinCommandVersion(fsm.KindKeyCertificate) ||
		!device.IsStorableCertificate(v.Material.Public, certificate) {
		return nil
	}
	return k.SetCertificate(ctx, caller, local.NewRequestID(), FormatVersionRef(key.Name, uint32(v.N)), [][]byte{certificate})
}

// CertificateChain returns a copy of a version's chain. If it has none, the error is a "not found".
func CertificateChain(view *fsm.View, key *fsm.Key, number uint64) ([][]byte, error) {
	chain := view.Chain(key.ID, number)
	if chain == nil {
		return nil, local.NotFound("%s@%d has no certificate", key.Name, number)
	}
	for i := range chain {
		chain[i] = slices.Clone(chain[i])
	}
	return chain, nil
}
