package httpapi

import (
	"context"
	"crypto"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// operationEndpoints returns the endpoints for cryptographic operations.
func operationEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.KeySign:    withBody(handleSign),
		api.KeyVerify:  withBody(handleVerify),
		api.KeyEncrypt: withBody(handleEncrypt),
		api.KeyDecrypt: withBody(handleDecrypt),
		api.KeyDerive:  withBody(handleDerive),
		api.KeyMAC:     withBody(handleMAC),
		api.Random:     withBody(handleRandom),
	}
}

// performOne performs a single key operation as a batch of one item, and charges it to the client's limits.
func (r *request) performOne(ctx context.Context, op keys.Operation) (keys.OperationResult, error) {
	items := []api.Item{{Input: op.Input, Additional: op.Additional}}
	results, err := r.performBatch(r.withLimitRequest(ctx, nil /* inputs */), keys.Batch{Operation: op, Items: items})
	if err != nil {
		return keys.OperationResult{}, err
	}
	return results[0].OperationResult, results[0].Err
}

// recordRefusal audits a request for a cryptographic operation that failed authorisation for its route. The record
// names no key, because the body has not been read. It does nothing for other routes, or if the node is not ready.
func (r *request) recordRefusal(ctx context.Context, err error) {
	// A route's verb is the permission that it requires, such as "sign". verbs is a bit set with that one verb.
	// The cryptographic operations are those that use a key (KeyVerbs), and the generation of random bytes.
	verbs, parseErr := fsm.ParseVerbs([]string{string(r.route.Verb)})
	isOperation := parseErr == nil && verbs&(fsm.KeyVerbs|fsm.Random) != 0
	if !isOperation || r.node.SealedErr() != nil || r.server.keys.CheckReady() != nil {
		return
	}
	caller := r.asCaller()
	if r.caller.Role == api.Anyone {
		caller.Kind = 0 // asCaller defaults to a client, but this caller is not known to the node
	}
	r.server.keys.RecordRefusal(ctx, caller, verbs, err)
}

// parseHash returns the hash function with the given API name, or 0 if name is empty.
func parseHash(name string) (crypto.Hash, error) {
	hash, err := api.HashNamed(name)
	if err != nil {
		return 0, local.Malformed("%v", err)
	}
	return hash, nil
}

func handleVerify(ctx context.Context, r *request, q *api.VerifyRequest) (api.VerifyResponse, error) {
	hash, err := parseHash(q.Hash)
	if err != nil {
		return api.VerifyResponse{}, err
	}
	result, err := r.performOne(ctx, keys.Operation{
		Key: q.Key, Verb: fsm.Verify, Input: q.Input, Signature: q.Signature, Hash: hash, Scheme: hsm.Scheme(q.Scheme),
	})
	return api.VerifyResponse{Valid: result.Valid, Version: uint32(result.Version)}, err
}

// handleEncrypt encrypts one plaintext, or each of q.Items. A node with a stale state may have missed a rotation,
// and would then use an old key version. A caller can set q.Confirm to have the node confirm its state with a
// quorum first. If that succeeds, r.fresh is set, and the response reports a state age of 0.
func handleEncrypt(ctx context.Context, r *request, q *api.EncryptRequest) (api.EncryptResponse, error) {
	hash, err := parseHash(q.Hash)
	if err != nil {
		return api.EncryptResponse{}, err
	}
	if q.Confirm {
		// The encryption proceeds even if the confirmation fails.
		_, confirmErr := r.node.BestEffortViewNoWait(ctx)
		r.fresh = confirmErr == nil
	}
	if r.fresh {
		// If the operation is forwarded to another node, r.remoteStateAge is set to the age of that node's state,
		// which stateAge includes in the response. That age is irrelevant here, because this node chooses the key
		// version from its own, confirmed state.
		defer func() { r.remoteStateAge = 0 }()
	}
	op := keys.Operation{Key: q.Key, Verb: fsm.Encrypt, Input: q.Plaintext, Additional: q.Additional, Hash: hash}
	if q.Items != nil {
		version, results, err := r.performItems(ctx, op, q.Items)
		return api.EncryptResponse{Version: version, Ciphertext: []byte{}, Results: results}, err
	}
	result, err := r.performOne(ctx, op)
	return api.EncryptResponse{Version: uint32(result.Version), Ciphertext: result.Output}, err
}

func handleDecrypt(ctx context.Context, r *request, q *api.DecryptRequest) (api.DecryptResponse, error) {
	hash, err := parseHash(q.Hash)
	if err != nil {
		return api.DecryptResponse{}, err
	}
	op := keys.Operation{
		Key: q.Key, Verb: fsm.Decrypt, Input: q.Ciphertext, Additional: q.Additional,
		Hash: hash, Scheme: hsm.Scheme(q.Scheme),
	}
	if q.Items != nil {
		version, results, err := r.performItems(ctx, op, q.Items)
		return api.DecryptResponse{Version: version, Plaintext: []byte{}, Results: results}, err
	}
	result, err := r.performOne(ctx, op)
	if result.Output == nil {
		result.Output = []byte{} // encode an empty plaintext as "" rather than null
	}
	return api.DecryptResponse{Version: uint32(result.Version), Plaintext: result.Output}, err
}

func handleDerive(ctx context.Context, r *request, q *api.DeriveRequest) (api.DeriveResponse, error) {
	result, err := r.performOne(ctx, keys.Operation{Key: q.Key, Verb: fsm.Derive, Input: q.Peer})
	return api.DeriveResponse{Version: uint32(result.Version), Shared: result.Output}, err
}

func handleMAC(ctx context.Context, r *request, q *api.MACRequest) (api.MACResponse, error) {
	hash, err := parseHash(q.Hash)
	if err != nil {
		return api.MACResponse{}, err
	}
	op := keys.Operation{Key: q.Key, Verb: fsm.MAC, Input: q.Message, Hash: hash}
	if q.Items != nil {
		version, results, err := r.performItems(ctx, op, q.Items)
		return api.MACResponse{Version: version, MAC: []byte{}, Results: results}, err
	}
	result, err := r.performOne(ctx, op)
	return api.MACResponse{Version: uint32(result.Version), MAC: result.Output}, err
}

func handleRandom(ctx context.Context, r *request, q *api.RandomQuery) (api.RandomResponse, error) {
	out, err := r.server.keys.Random(ctx, r.asCaller(), q.Bytes)
	return api.RandomResponse{Random: out}, err
}

// stateAge returns the value of the response's [api.HeaderStateAge]: how stale the replicated state may be, in
// seconds, or -1 if the node has never had a state. If another node performed the operation, the older of the two
// nodes' states counts.
func (r *request) stateAge() float64 {
	age := r.server.stateAge(r.fresh)
	if r.remoteStateAge > 0 && age >= 0 {
		age = max(age, float64(r.remoteStateAge.Round(time.Millisecond).Milliseconds())/1000)
	}
	return age
}
