package vault

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"math/big"
	"net/http"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/internal/unusable"
	"github.com/keycustodian/keycustodian/node/api"
)

// versionOf returns the version of a key that made a signature, or is to make one. 0 is the
// newest.
func (s *server) versionOf(ctx context.Context, key api.Key, number uint32) (api.KeyVersion, crypto.PublicKey, error) {
	version, usable := agent.Version(key, number)
	if !usable {
		if err := unusable.Confirm(ctx, s.custodian.Key, agent.Ref(key.Name, max(number, version.Number))); err != nil {
			return version, nil, s.explain(ctx, err, api.VerbList, key.Name)
		}
		return version, nil, invalid("key %s: version %d does not exist or is not enabled", key.Name, max(number, version.Number))
	}
	if len(version.Public) == 0 {
		return version, nil, ofKey("key type %s does not support signing", typeOf(key))
	}
	public, err := x509.ParsePKIXPublicKey(version.Public)
	return version, public, err
}

func sign(s *server, ctx context.Context, q *request) (*answer, error) {
	how, err := q.scheme()
	if err != nil {
		return nil, err
	}
	number, err := q.fields.number("key_version", 0)
	if err != nil {
		return nil, err
	}
	key, err := s.signingKey(ctx, q.key, uint32(number))
	if err != nil {
		return nil, err
	}
	version, public, err := s.versionOf(ctx, key, uint32(number))
	if err != nil {
		return nil, err
	}
	options, err := how.options(public)
	if err != nil {
		return nil, err
	}
	ref := agent.Ref(q.key, version.Number)
	return q.each(ctx, http.StatusOK, func(ctx context.Context, item fields) (map[string]any, error) {
		raw, whole := public.(ed25519.PublicKey)
		digest, err := how.digest(item, whole)
		if err != nil {
			return nil, err
		}
		signature, err := s.custodian.Sign(ctx, ref, digest, options)
		if err != nil {
			return nil, s.explain(ctx, err, api.VerbSign, q.key)
		}
		if signature, err = how.marshal(public, signature); err != nil {
			return nil, err
		}
		data := map[string]any{"signature": encode(version.Number, signature, how.encoding()), "key_version": version.Number}
		if whole {
			data["public_key"] = []byte(raw)
		}
		return data, nil
	})
}

// options returns the scheme as options for a crypto.Signer.
func (s *scheme) options(public crypto.PublicKey) (crypto.SignerOpts, error) {
	switch public.(type) {
	case ed25519.PublicKey:
		return crypto.Hash(0), nil
	case *rsa.PublicKey:
		if s.padding == "pkcs1v15" {
			return s.hash, nil
		}
		if s.salt != rsa.PSSSaltLengthAuto && s.salt != rsa.PSSSaltLengthEqualsHash {
			return nil, invalid("salt_length: the devices take a salt that is as long as the hash")
		}
		return &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: s.hash}, nil
	}
	return s.hash, nil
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
