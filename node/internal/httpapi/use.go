package httpapi

import (
	"context"
	"crypto"
	"crypto/x509"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func useEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.KeySign:    withBody(signWith),
		api.KeyVerify:  withBody(verifyWith),
		api.KeyEncrypt: withBody(encryptWith),
		api.KeyDecrypt: withBody(decryptWith),
		api.KeyDerive:  withBody(deriveWith),
		api.KeyMAC:     withBody(macWith),
		api.Random:     withBody(random),
	}
}

// useKey does the one operation of a request.
func (r *request) useKey(ctx context.Context, use keys.Operation) (keys.OperationResult, error) {
	items := []api.Item{{Input: use.Input, Additional: use.Additional}}
	results, err := r.useBatch(r.withLimitRequest(ctx, nil), keys.Batch{Operation: use, Items: items})
	if err != nil {
		return keys.OperationResult{}, err
	}
	return results[0].OperationResult, results[0].Err
}

// noteRefusal logs that a caller may not use keys at all. The body, with the key's name, was
// not read.
func (r *request) noteRefusal(ctx context.Context, err error) {
	verbs, unknown := fsm.ParseVerbs([]string{string(r.route.Verb)})
	if unknown != nil || verbs&(fsm.KeyVerbs|fsm.Random) == 0 || r.node.SealedErr() != nil || r.server.keys.CheckReady() != nil {
		return
	}
	caller := r.asCaller()
	if r.caller.Role == api.Anyone {
		caller.Kind = 0 // a caller that is unknown here
	}
	r.server.keys.RecordRefusal(ctx, caller, verbs, err)
}

// hashNamed is a hash by its name in requests; none for the empty name.
func hashNamed(name string) (crypto.Hash, error) {
	hash, err := api.HashNamed(name)
	if err != nil {
		return 0, local.Malformed("%v", err)
	}
	return hash, nil
}

func verifyWith(ctx context.Context, r *request, q *api.VerifyRequest) (api.VerifyResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.VerifyResponse{}, err
	}
	used, err := r.useKey(ctx, keys.Operation{Key: q.Key, Verb: fsm.Verify, Input: q.Input, Signature: q.Signature, Hash: hash, Scheme: hsm.Scheme(q.Scheme)})
	return api.VerifyResponse{Valid: used.Valid, Version: uint32(used.Version)}, err
}

func encryptWith(ctx context.Context, r *request, q *api.EncryptRequest) (api.EncryptResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.EncryptResponse{}, err
	}
	if q.Confirm {
		_, unconfirmed := r.node.BestEffortViewNoWait(ctx)
		r.fresh = unconfirmed == nil
	}
	if r.fresh {
		defer func() { r.remoteStateAge = 0 }() // this node chooses the version, even if another one uses it
	}
	use := keys.Operation{Key: q.Key, Verb: fsm.Encrypt, Input: q.Plaintext, Additional: q.Additional, Hash: hash}
	if q.Items != nil {
		version, results, err := r.useKeyForItems(ctx, use, q.Items)
		return api.EncryptResponse{Version: version, Ciphertext: []byte{}, Results: results}, err
	}
	used, err := r.useKey(ctx, use)
	return api.EncryptResponse{Version: uint32(used.Version), Ciphertext: used.Output}, err
}

func decryptWith(ctx context.Context, r *request, q *api.DecryptRequest) (api.DecryptResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.DecryptResponse{}, err
	}
	use := keys.Operation{Key: q.Key, Verb: fsm.Decrypt, Input: q.Ciphertext, Additional: q.Additional, Hash: hash, Scheme: hsm.Scheme(q.Scheme)}
	if q.Items != nil {
		version, results, err := r.useKeyForItems(ctx, use, q.Items)
		return api.DecryptResponse{Version: version, Plaintext: []byte{}, Results: results}, err
	}
	used, err := r.useKey(ctx, use)
	if used.Output == nil {
		used.Output = []byte{} // an empty plaintext is not null
	}
	return api.DecryptResponse{Version: uint32(used.Version), Plaintext: used.Output}, err
}

func deriveWith(ctx context.Context, r *request, q *api.DeriveRequest) (api.DeriveResponse, error) {
	used, err := r.useKey(ctx, keys.Operation{Key: q.Key, Verb: fsm.Derive, Input: q.Peer})
	return api.DeriveResponse{Version: uint32(used.Version), Shared: used.Output}, err
}

func macWith(ctx context.Context, r *request, q *api.MACRequest) (api.MACResponse, error) {
	hash, err := hashNamed(q.Hash)
	if err != nil {
		return api.MACResponse{}, err
	}
	use := keys.Operation{Key: q.Key, Verb: fsm.MAC, Input: q.Message, Hash: hash}
	if q.Items != nil {
		version, results, err := r.useKeyForItems(ctx, use, q.Items)
		return api.MACResponse{Version: version, MAC: []byte{}, Results: results}, err
	}
	used, err := r.useKey(ctx, use)
	return api.MACResponse{Version: uint32(used.Version), MAC: used.Output}, err
}

func random(ctx context.Context, r *request, q *api.RandomQuery) (api.RandomResponse, error) {
	out, err := r.server.keys.Random(ctx, r.asCaller(), q.Bytes)
	return api.RandomResponse{Random: out}, err
}

// parseClientKey refuses what is no public key: no TLS client could prove it.
func parseClientKey(spki []byte) (crypto.PublicKey, error) {
	public, err := x509.ParsePKIXPublicKey(spki)
	if err != nil {
		return nil, local.Malformed("public: not a DER SubjectPublicKeyInfo of a known kind")
	}
	return public, nil
}

// ageOf is the age of the state for this answer's header.
func (r *request) ageOf() float64 {
	age := r.server.stateAge(r.fresh)
	if r.remoteStateAge > 0 && age >= 0 {
		age = max(age, float64(r.remoteStateAge.Round(time.Millisecond).Milliseconds())/1000)
	}
	return age
}
