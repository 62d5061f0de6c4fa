package vault

import (
	"context"
	"crypto"
	"crypto/rsa"
	"encoding/asn1"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// enabledVersion returns a version of a key if it can be used. 0 is the newest.
func (q *request) enabledVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	if version, usable := agent.Version(key, number); usable {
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

// fetchVersion asks the custodian about a version that the key does not show as enabled.
func (s *server) fetchVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, _ := agent.Version(key, number)
	ref := agent.Ref(key.Name, max(number, version.Number))
	var err error
	if s.lookupVerb == "" {
		err = unusable.ConfirmWithQuorum(ctx, s.fetchKey, ref)
	} else { // the key may have come with only its newest version
		var fetched api.Key
		fetched, err = s.fetchKey(ctx, ref)
		if found, usable := agent.Version(fetched, number); err == nil && usable {
			return found, nil
		}
	}
	if err != nil {
		return version, explainIfTooOld(s.explain(ctx, err, api.VerbList, key.Name), key, number)
	}
	return version, explainIfTooOld(invalid("key %s: version %d does not exist or is not enabled", key.Name, max(number, version.Number)), key, number)
}

// signingVersion returns the version of a key that made a signature, or is to make one. 0 is the newest.
func (q *request) signingVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, err := q.enabledVersion(ctx, key, number)
	if err == nil && len(version.Public) == 0 {
		err = keyError("key type %s does not support signing", typeOf(key))
	}
	return version, err
}

// publicKeyOf is signingVersion, and also parses the public key.
func (q *request) publicKeyOf(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, crypto.PublicKey, error) {
	version, err := q.signingVersion(ctx, key, number)
	if err != nil {
		return version, nil, err
	}
	public, err := keytype.ParsePublic(version.Public)
	return version, public, err
}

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
	return s.processItems(ctx, q, map[string]any{"key_version": 0}, func(all items) {
		all.each(func(it *item) error { return q.planSignature(ctx, it, &params, keyType) })
		q.useKey(ctx, all)
		all.each(func(it *item) error {
			signature, err := params.marshal(keyType, it.output)
			it.result["signature"] = encode(it.use.version, signature, params.encoding())
			return err
		})
	})
}

// keyToSign returns the key and the version that an item names for a signature or an HMAC. 0 is the newest.
func (q *request) keyToSign(it *item) (api.Key, uint32, error) {
	number := uint32(it.number("key_version"))
	key, err := q.keyFor(number)
	if err != nil {
		return key, 0, err
	}
	return key, number, checkMinimum(key, number)
}

// planSignature also writes the item's result, except for the signature.
func (q *request) planSignature(ctx context.Context, it *item, params *scheme, keyType keytype.Type) error {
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
	pss := keyType.Family == keytype.RSA && params.padding != "pkcs1v15"
	if pss && params.salt != rsa.PSSSaltLengthAuto && params.salt != rsa.PSSSaltLengthEqualsHash && params.salt != hash.Size() {
		return keyError("salt_length: the devices take a salt that is as long as the hash")
	}
	it.use, it.input.Input = keyUse{verb: api.VerbSign, version: version.Number, hash: hash, pss: pss}, digest
	it.result = map[string]any{"key_version": version.Number}
	if keyType.Family == keytype.Ed25519 {
		it.result["public_key"], err = keytype.ParsePublic(version.Public)
	}
	return err
}

// marshal converts an ECDSA signature to the form of JSON Web Signatures if the client asked
// for that.
func (s *scheme) marshal(keyType keytype.Type, signature []byte) ([]byte, error) {
	if keyType.Family != keytype.EC || !s.jws {
		return signature, nil
	}
	var parts struct{ R, S *big.Int }
	if _, err := asn1.Unmarshal(signature, &parts); err != nil {
		return nil, err
	}
	size := (keyType.Curve.Params().BitSize + 7) / 8
	both := make([]byte, 2*size)
	parts.R.FillBytes(both[:size])
	parts.S.FillBytes(both[size:])
	return both, nil
}
