package operator

import (
	"context"
	"crypto"
	"crypto/x509"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// SetKeyRule opens the ceremony that sets or removes the approval rule of a key, and approves it if the caller may.
// An approver is NAME or NAME=FINGERPRINT. Without a fingerprint, the key of an approver who is no operator is as a
// node reports it. With IfChanged, a request that changes nothing returns [ErrUnchanged].
func (op *Operator) SetKeyRule(ctx context.Context, q api.KeyRuleRequest) (api.Ceremony, error) {
	return op.verbs.SetKeyRule(ctx, q)
}

// SetKeyPolicy opens the ceremony that changes the clients or the copies of a key, and approves it. Clients are
// given by their fingerprints. A request that changes nothing returns [ErrUnchanged].
func (op *Operator) SetKeyPolicy(ctx context.Context, q api.KeySetRequest) (api.Ceremony, error) {
	return op.verbs.SetKeyPolicy(ctx, q)
}

// ExportKey opens the ceremony that lets the caller fetch one wrapped key, and approves it. Once it is
// [api.CeremonyApproved], call [Operator.FetchKey].
func (op *Operator) ExportKey(ctx context.Context, q api.KeyExportRequest) (api.Ceremony, error) {
	return op.verbs.ExportKey(ctx, q)
}

// FetchKey returns the file of an approved export. First it checks that this is the key in the
// exact bytes that the pinned operators have signed, whatever the node says.
func (op *Operator) FetchKey(ctx context.Context, c api.Ceremony) ([]byte, error) {
	return op.verbs.FetchKey(ctx, c)
}

// KeyImport is an import of private keys, as the versions of one key.
type KeyImport struct {
	// Request has the name, the settings of a new key, and the terms. Keys is ignored. Only AES and HMAC need Type.
	Request  api.PrivateImportRequest
	Versions []PrivateVersion // ascending
	NoWait   bool             // return once the keys of one ceremony are sent
}

// PrivateVersion is one version of a [KeyImport].
type PrivateVersion struct {
	Number uint32 // from 1
	// Key is an *rsa.PrivateKey, *ecdsa.PrivateKey, ed25519.PrivateKey, *mldsa.PrivateKey or keyblob.PrivateKey, or a
	// *[hsm.Secret] with an AES or HMAC key. It stays the caller's, who wipes it.
	Key   crypto.PrivateKey
	Chain []*x509.Certificate // optional; the key's own certificate comes first
}

// ImportKey imports the versions that the cluster lacks, in ceremonies of up to [fsm.MaxImportKeys]. It opens and
// approves each, encrypts the keys to the one node that wraps them, and waits for the end. Then it checks that the
// cluster shows every version, and stores their chains. If that node's host needs the DKEK and the request does not
// name it, the question is [TopicDKEKHost].
//
// With NoWait it returns a pending ceremony instead of the key, as long as a version is missing. After that ceremony,
// or after an interruption, the same call does what is left.
func (op *Operator) ImportKey(ctx context.Context, q KeyImport) (_ api.Key, pending *api.Ceremony, _ error) {
	request := verbs.KeyImport{Request: q.Request, NoWait: q.NoWait}
	for _, v := range q.Versions {
		request.Versions = append(request.Versions, verbs.PrivateVersion(v))
	}
	return op.verbs.ImportKey(ctx, request)
}
