package vault

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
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
	if err := unusable.Confirm(ctx, s.custodian.Key, agent.Ref(key.Name, max(number, version.Number))); err != nil {
		return version, tooOld(s.explain(ctx, err, api.VerbList, key.Name), key, number)
	}
	return version, tooOld(invalid("key %s: version %d does not exist or is not enabled", key.Name, max(number, version.Number)), key, number)
}

// versionOf returns the version of a key that made a signature, or is to make one. 0 is the
// newest.
func (s *server) versionOf(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, crypto.PublicKey, error) {
	version, err := s.enabledVersion(ctx, key, number)
	if err != nil {
		return version, nil, err
	}
	if len(version.Public) == 0 {
		return version, nil, ofKey("key type %s does not support signing", typeOf(key))
	}
	public, err := keytype.ParsePublic(version.Public)
	return version, public, err
}

func sign(s *server, ctx context.Context, q *request) (*answer, error) {
	how, err := q.scheme()
	if err != nil {
		return nil, err
	}
	keyFor := s.keyFor(ctx, q.key)
	if _, err := keyFor(uint32(q.fields.number("key_version"))); err != nil {
		return nil, err
	}
	return s.each(ctx, q, map[string]any{"key_version": 0}, func(ctx context.Context, item fields) (map[string]any, error) {
		number := uint32(item.number("key_version"))
		key, err := keyFor(number)
		if err != nil {
			return nil, err
		}
		if err := checkMinimum(key, number); err != nil {
			return nil, err
		}
		version, public, err := s.versionOf(ctx, key, number)
		if err != nil {
			return nil, err
		}
		digest, used, err := how.digest(q, item, public)
		if err != nil {
			return nil, err
		}
		options, err := how.options(public, used)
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
		if signature, err = how.marshal(public, signature); err != nil {
			return nil, err
		}
		data := map[string]any{"signature": encode(version.Number, signature, how.encoding()), "key_version": version.Number}
		if raw, ok := public.(ed25519.PublicKey); ok {
			data["public_key"] = []byte(raw)
		}
		return data, nil
	})
}

// options returns the scheme as options for a crypto.Signer.
func (s *scheme) options(public crypto.PublicKey, used crypto.Hash) (crypto.SignerOpts, error) {
	if _, ok := public.(*rsa.PublicKey); !ok || s.padding == "pkcs1v15" {
		return used, nil
	}
	if s.salt != rsa.PSSSaltLengthAuto && s.salt != rsa.PSSSaltLengthEqualsHash && s.salt != used.Size() {
		return nil, ofKey("salt_length: the devices take a salt that is as long as the hash")
	}
	return &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: used}, nil
}

// marshal converts an ECDSA signature to the form of JSON Web Signatures if the client asked
// for that.
func (s *scheme) marshal(public crypto.PublicKey, signature []byte) ([]byte, error) {
	key, ok := public.(*ecdsa.PublicKey)
	if !ok || !s.jws {
		return signature, nil
	}
	var parts struct{ R, S *big.Int }
	if _, err := asn1.Unmarshal(signature, &parts); err != nil {
		return nil, err
	}
	size := (key.Curve.Params().BitSize + 7) / 8
	both := make([]byte, 2*size)
	parts.R.FillBytes(both[:size])
	parts.S.FillBytes(both[size:])
	return both, nil
}
