package transit

import (
	"context"
	"crypto"
	"crypto/rsa"
	"encoding/asn1"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// enabledVersion returns a version of key, or an error if that version is not enabled. Number 0 selects the newest.
// If key does not list the version as enabled, the cluster is queried, and the result is cached for this request.
func (q *request) enabledVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	if version, usable := custodian.Version(key, number); usable {
		return version, nil
	}
	if q.versions == nil {
		q.versions = map[uint32]versionOrError{}
	}
	found, cached := q.versions[number]
	if !cached {
		found.version, found.err = q.server.fetchVersion(ctx, key, number)
		q.versions[number] = found
	}
	return found.version, found.err
}

type versionOrError struct {
	version api.KeyVersion
	err     error
}

// fetchVersion queries the cluster about a version that key does not list as enabled. There are two cases:
//
//   - If s.lookupVerb is set, the server runs in a node, and has looked up key with the permission for one operation,
//     such as "sign", instead of "list". That lookup may return only the newest version. The requested version is
//     then fetched, and may turn out to be enabled.
//   - Otherwise key lists every version, but may be stale. The query then only selects the error, which is retryable
//     if no quorum confirms the version's state.
func (s *server) fetchVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, _ := custodian.Version(key, number)
	resolvedNumber := max(number, version.Number) // replaces 0 with the number of the newest version
	ref := custodian.Ref(key.Name, resolvedNumber)
	lookupError := func(err error) error {
		return explainIfTooOld(s.explain(ctx, err, api.VerbList, key.Name), key, number)
	}
	if s.lookupVerb != "" {
		fetched, err := s.fetchKey(ctx, ref)
		if err != nil {
			return version, lookupError(err)
		}
		if found, enabled := custodian.Version(fetched, number); enabled {
			return found, nil
		}
	} else if err := custodian.ConfirmWithQuorum(ctx, s.fetchKey, ref); err != nil {
		return version, lookupError(err)
	}
	err := invalid("key %s: version %d does not exist or is not enabled: %s", key.Name, resolvedNumber,
		hints.For(cause.UnknownVersion, key.Name))
	return version, explainIfTooOld(err, key, number)
}

// signingVersion is like [request.enabledVersion], but also requires the version to have a public key.
func (q *request) signingVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, err := q.enabledVersion(ctx, key, number)
	if err == nil && len(version.Public) == 0 {
		err = keyError("key type %s does not support signing", typeOf(key))
	}
	return version, err
}

// publicKeyOf is like [request.signingVersion], but also returns the parsed public key.
func (q *request) publicKeyOf(
	ctx context.Context, key api.Key, number uint32,
) (api.KeyVersion, crypto.PublicKey, error) {
	version, err := q.signingVersion(ctx, key, number)
	if err != nil {
		return version, nil, err
	}
	public, err := keytype.ParsePublic(version.Public)
	return version, public, err
}

// sign handles Transit's sign endpoint. A request consists of items: one for each element of batch_input, or a single
// item if there is no batch. An item that fails is skipped in the remaining phases.
func sign(s *server, ctx context.Context, q *request) (*response, error) {
	params, err := q.scheme()
	if err != nil {
		return nil, err
	}
	key, err := q.keyFor(uint32(q.fields.number("key_version")))
	if err != nil {
		return nil, err
	}
	keyType := keytype.ByName(key.Type)
	failedItemFields := map[string]any{"key_version": 0}
	return s.processItems(ctx, q, failedItemFields, func(all items) {
		all.each(func(it *item) error { return q.prepareSignature(ctx, it, &params, keyType) })
		q.runKeyOps(ctx, all) // sets each item's output to its signature
		all.each(func(it *item) error {
			signature, err := params.marshal(keyType, it.output)
			it.result["signature"] = encode(it.op.version, signature, params.encoding())
			return err
		})
	})
}

// keyToSign returns the key and the version number that an item selects for a signature or an HMAC, where 0 means the
// newest. It enforces min_encryption_version.
func (q *request) keyToSign(it *item) (api.Key, uint32, error) {
	number := uint32(it.number("key_version"))
	key, err := q.keyFor(number)
	if err != nil {
		return key, 0, err
	}
	return key, number, checkMinEncryption(key, number)
}

// prepareSignature prepares an item so that [request.runKeyOps] signs its input. It also fills in the item's result,
// except for the signature itself.
func (q *request) prepareSignature(ctx context.Context, it *item, params *scheme, keyType keytype.Type) error {
	key, number, err := q.keyToSign(it)
	if err != nil {
		return err
	}
	version, err := q.signingVersion(ctx, key, number)
	if err != nil {
		return err
	}
	digest, hash, err := params.digest(q, it.fields, keyType)
	if err != nil {
		return err
	}
	// RSA keys use PSS unless the client requests PKCS #1 v1.5. params.salt is the requested salt length: either a
	// number of bytes or one of the two special values of package rsa.
	pss := keyType.Family == keytype.RSA && params.padding != "pkcs1v15"
	explicitSalt := params.salt != rsa.PSSSaltLengthAuto && params.salt != rsa.PSSSaltLengthEqualsHash
	if pss && explicitSalt && params.salt != hash.Size() {
		return keyError("salt_length: the salt must be as long as the hash: specify auto or hash")
	}
	it.op = keyOp{verb: api.VerbSign, version: version.Number, hash: hash, pss: pss}
	it.input.Input = digest
	it.result = map[string]any{"key_version": version.Number}
	if keyType.Family == keytype.Ed25519 {
		it.result["public_key"], err = keytype.ParsePublic(version.Public)
	}
	return err
}

// marshal converts an ECDSA signature from ASN.1 to the JSON Web Signature format, if the client requested that.
// It returns other signatures unchanged.
func (s *scheme) marshal(keyType keytype.Type, signature []byte) ([]byte, error) {
	if keyType.Family != keytype.EC || !s.jws {
		return signature, nil
	}
	var parts struct{ R, S *big.Int }
	if _, err := asn1.Unmarshal(signature, &parts); err != nil {
		return nil, err
	}
	size := (keyType.Curve.Params().BitSize + 7) / 8
	concatenated := make([]byte, 2*size)
	parts.R.FillBytes(concatenated[:size])
	parts.S.FillBytes(concatenated[size:])
	return concatenated, nil
}
