package operator

import (
	"context"
	"crypto"
	"crypto/x509"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// SetKeyRule opens the ceremony that sets or removes the approval rule of a key, and approves it if the caller may.
// Each approver is specified as NAME or NAME=FINGERPRINT. If an approver is not an operator and no fingerprint is
// specified, a node is trusted to report the key. With q.IfChanged, a request that changes nothing returns
// [ErrUnchanged].
func (op *Operator) SetKeyRule(ctx context.Context, q api.KeyRuleRequest) (api.Ceremony, error) {
	return op.verbs.SetKeyRule(ctx, q)
}

// SetKeyPolicy opens the ceremony that changes the clients or the copies of a key, and approves it. Clients are
// specified by their fingerprints. A request that changes nothing returns [ErrUnchanged].
func (op *Operator) SetKeyPolicy(ctx context.Context, q api.KeySetRequest) (api.Ceremony, error) {
	return op.verbs.SetKeyPolicy(ctx, q)
}

// ExportKey opens the ceremony that lets the caller fetch one wrapped key, and approves it. Once it is
// [api.CeremonyApproved], call [Operator.FetchKey].
func (op *Operator) ExportKey(ctx context.Context, q api.KeyExportRequest) (api.Ceremony, error) {
	return op.verbs.ExportKey(ctx, q)
}

// FetchKey returns the wrapped key file of an approved export. It does not trust the node, but verifies
// that the file contains the key in the ceremony request that the pinned operators signed.
func (op *Operator) FetchKey(ctx context.Context, c api.Ceremony) ([]byte, error) {
	return op.verbs.FetchKey(ctx, c)
}

// KeyImport describes private keys to import as the versions of one key.
type KeyImport struct {
	// Request specifies the name, the settings for a new key, and the ceremony terms. Its Keys field is ignored, and
	// Type is required only for AES and HMAC keys.
	Request  api.PrivateImportRequest
	Versions []PrivateVersion // in ascending order
	NoWait   bool             // return once the keys of one ceremony are sent
}

// PrivateVersion is one version of a [KeyImport].
type PrivateVersion struct {
	Number uint32 // the version number, starting at 1
	// Key is an *rsa.PrivateKey, *ecdsa.PrivateKey, ed25519.PrivateKey, *mldsa.PrivateKey or keyblob.PrivateKey, or a
	// *[hsm.Secret] with an AES or HMAC key. The caller retains ownership, and is responsible for wiping it.
	Key   crypto.PrivateKey
	Chain []*x509.Certificate // optional; the key's own certificate comes first
}

// ImportKey imports the versions that the cluster does not have yet, up to [fsm.MaxImportKeys] per ceremony. It opens
// and approves each ceremony, encrypts the keys to the node that wraps them, and waits for the ceremony to end. Then it
// checks that the cluster lists every version, and stores the certificate chains. It prompts with [TopicDKEKHost] if
// the wrapping node's host must see the DKEK and the request does not name that node.
//
// With q.NoWait, it returns a pending ceremony instead of the key for as long as a version is missing. After that
// ceremony, or after an interruption, repeat the call to continue the import.
func (op *Operator) ImportKey(ctx context.Context, q KeyImport) (_ api.Key, pending *api.Ceremony, _ error) {
	request := verbs.KeyImport{Request: q.Request, NoWait: q.NoWait}
	for _, v := range q.Versions {
		request.Versions = append(request.Versions, verbs.PrivateVersion(v))
	}
	return op.verbs.ImportKey(ctx, request)
}
