package vault

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"math/big"
	"net/http"
)

// verify checks signatures in the agent itself, with the public key.
func verify(s *server, ctx context.Context, q *request) (*answer, error) {
	how, err := q.scheme()
	if err != nil {
		return nil, err
	}
	key, err := s.key(ctx, q.key)
	if err != nil {
		return nil, err
	}
	return q.each(ctx, http.StatusOK, func(ctx context.Context, item fields) (map[string]any, error) {
		if err := item.refuse("no device computes one; use signature", "hmac", "cmac"); err != nil {
			return nil, err
		}
		text, err := item.text("signature")
		if err != nil {
			return nil, err
		}
		number, signature, err := decode("signature", text, how.encoding())
		if err != nil {
			return nil, err
		}
		_, public, err := s.versionOf(ctx, key, number)
		if err != nil {
			return nil, err
		}
		_, whole := public.(ed25519.PublicKey)
		digest, err := how.digest(item, whole)
		if err != nil {
			return nil, err
		}
		return map[string]any{"valid": how.valid(public, digest, signature)}, nil
	})
}

func (s *scheme) valid(public crypto.PublicKey, digest, signature []byte) bool {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, digest, signature)
	case *ecdsa.PublicKey:
		if !s.jws {
			return ecdsa.VerifyASN1(key, digest, signature)
		}
		size := (key.Curve.Params().BitSize + 7) / 8
		return len(signature) == 2*size && ecdsa.Verify(key, digest, new(big.Int).SetBytes(signature[:size]), new(big.Int).SetBytes(signature[size:]))
	case *rsa.PublicKey:
		// Without a named padding, both are accepted: cosign signs with pkcs1v15 and names no
		// padding when it verifies.
		pss := s.padding != "pkcs1v15" && rsa.VerifyPSS(key, s.hash, digest, signature, &rsa.PSSOptions{SaltLength: s.salt, Hash: s.hash}) == nil
		return pss || s.padding != "pss" && rsa.VerifyPKCS1v15(key, s.hash, digest, signature) == nil
	}
	return false
}
