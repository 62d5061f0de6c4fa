package vault

import (
	"context"
	"crypto"
	"crypto/rsa"
	"encoding/asn1"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/keytype"
	"github.com/keycustodian/keycustodian/internal/tobesigned"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// enabledVersion returns a version of a key if it can be used. 0 is the newest.
func (s *server) enabledVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, usable := agent.Version(key, number)
	if usable {
		return version, nil
	}
	ref := agent.Ref(key.Name, max(number, version.Number))
	var err error
	if s.right == "" {
		err = unusable.Confirm(ctx, s.show, ref)
	} else { // the key may have come with only its newest version
		var asked api.Key
		asked, err = s.show(ctx, ref)
		if found, usable := agent.Version(asked, number); err == nil && usable {
			return found, nil
		}
	}
	if err != nil {
		return version, tooOld(s.explain(ctx, err, api.VerbList, key.Name), key, number)
	}
	return version, tooOld(invalid("key %s: version %d does not exist or is not enabled", key.Name, max(number, version.Number)), key, number)
}

// signingVersion returns the version of a key that made a signature, or is to make one. 0 is the newest.
func (s *server) signingVersion(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, error) {
	version, err := s.enabledVersion(ctx, key, number)
	if err == nil && len(version.Public) == 0 {
		err = ofKey("key type %s does not support signing", typeOf(key))
	}
	return version, err
}

// versionOf is signingVersion, and also parses the public key.
func (s *server) versionOf(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, crypto.PublicKey, error) {
	version, err := s.signingVersion(ctx, key, number)
	if err != nil {
		return version, nil, err
	}
	public, err := keytype.ParsePublic(version.Public)
	return version, public, err
}

func sign(s *server, ctx context.Context, q *request) (*answer, error) {
	how, err := q.scheme()
	if err != nil {
		return nil, err
	}
	if _, err := q.keyFor(uint32(q.fields.number("key_version"))); err != nil {
		return nil, err
	}
	return s.each(ctx, q, map[string]any{"key_version": 0}, func(ctx context.Context, item fields) (map[string]any, error) {
		number := uint32(item.number("key_version"))
		key, err := q.keyFor(number)
		if err != nil {
			return nil, err
		}
		if err := checkMinimum(key, number); err != nil {
			return nil, err
		}
		version, err := s.signingVersion(ctx, key, number)
		if err != nil {
			return nil, err
		}
		keyType := keytype.Named(key.Type)
		digest, used, err := how.digest(q, item, keyType)
		if err != nil {
			return nil, err
		}
		options, err := how.options(keyType, used)
		if err != nil {
			return nil, err
		}
		if !how.prehashed {
			ctx = tobesigned.WithSource(ctx, func() []byte { return item.data("input") })
		}
		signature, err := s.custodian.Sign(ctx, agent.Ref(q.key, version.Number), digest, options)
		if err != nil {
			return nil, s.explain(ctx, err, api.VerbSign, q.key)
		}
		if signature, err = how.marshal(keyType, signature); err != nil {
			return nil, err
		}
		data := map[string]any{"signature": encode(version.Number, signature, how.encoding()), "key_version": version.Number}
		if keyType.Family == keytype.Ed25519 {
			data["public_key"], err = keytype.ParsePublic(version.Public)
		}
		return data, err
	})
}

// options returns the scheme as options for a crypto.Signer.
func (s *scheme) options(keyType keytype.Type, used crypto.Hash) (crypto.SignerOpts, error) {
	if keyType.Family != keytype.RSA || s.padding == "pkcs1v15" {
		return used, nil
	}
	if s.salt != rsa.PSSSaltLengthAuto && s.salt != rsa.PSSSaltLengthEqualsHash && s.salt != used.Size() {
		return nil, ofKey("salt_length: the devices take a salt that is as long as the hash")
	}
	return &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: used}, nil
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
