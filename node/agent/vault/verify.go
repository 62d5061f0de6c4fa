package vault

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"math/big"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keytype"
)

// verify checks signatures in the handler itself, with the public key.
func verify(s *server, ctx context.Context, q *request) (*answer, error) {
	how, err := q.scheme()
	if err != nil {
		return nil, err
	}
	key, err := s.key(ctx, q.key)
	if err != nil {
		return nil, err
	}
	return s.each(ctx, q, map[string]any{"valid": false}, func(ctx context.Context, item fields) (map[string]any, error) {
		if item.text("hmac") != "" {
			return s.verifyHMAC(ctx, key, how.hashName, item)
		}
		if !item.has("signature") {
			return nil, invalid("missing signature")
		}
		number, signature, err := decode("signature", item.text("signature"), how.encoding())
		if err != nil {
			return nil, err
		}
		_, public, err := s.versionOf(ctx, key, number)
		if err != nil {
			return nil, err
		}
		digest, _, err := how.digest(q, item, keytype.OfPublic(public))
		if err != nil {
			return nil, err
		}
		if key, ok := public.(*rsa.PublicKey); ok && how.padding != "pkcs1v15" && how.salt > key.Size()-how.hash.Size()-2 {
			q.warn("salt_length: a PSS signature of this key has no room for %d bytes", how.salt)
		}
		return map[string]any{"valid": how.valid(public, digest, signature)}, nil
	})
}

func (s *scheme) valid(public crypto.PublicKey, digest, signature []byte) bool {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, digest, signature)
	case *mldsa.PublicKey:
		return mldsa.Verify(key, digest, signature, nil) == nil
	case *ecdsa.PublicKey:
		if !s.jws {
			return ecdsa.VerifyASN1(key, digest, signature)
		}
		size := (key.Curve.Params().BitSize + 7) / 8
		return len(signature) == 2*size && ecdsa.Verify(key, digest, new(big.Int).SetBytes(signature[:size]), new(big.Int).SetBytes(signature[size:]))
	case *rsa.PublicKey:
		// Without a named padding, both are accepted: cosign signs with pkcs1v15 and names no
		// padding when it verifies.
		options := &rsa.PSSOptions{SaltLength: min(s.salt, key.Size()), Hash: s.hash}
		pss := s.padding != "pkcs1v15" && rsa.VerifyPSS(key, s.hash, digest, signature, options) == nil
		return pss || s.padding != "pss" && rsa.VerifyPKCS1v15(key, s.hash, digest, signature) == nil
	}
	return false
}
