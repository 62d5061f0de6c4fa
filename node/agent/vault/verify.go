package vault

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/rsa"
	"encoding/base64"
	"math/big"
	"runtime"

	"filippo.io/mldsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/batch"
)

// maxGenericBatch is the most signatures that one request may verify with a key on a generic curve. Arithmetic on
// most of these curves is slow, and a client's rate limits do not apply to verification.
const maxGenericBatch = 32

// verify checks signatures in the handler itself, with the public key.
func verify(s *server, ctx context.Context, q *request) (*response, error) {
	params, err := q.scheme()
	if err != nil {
		return nil, err
	}
	key, err := s.lookUpKey(ctx, q.key)
	if err != nil {
		return nil, err
	}
	count := len(valueOf[[]any](q.fields, "batch_input"))
	if count > maxGenericBatch && keytype.ByName(key.Type).Generic {
		return nil, invalid("batch_input: a request can verify at most %d signatures of type %s, not %d: "+
			"send several requests", maxGenericBatch, key.Type, count)
	}
	return s.processItems(ctx, q, map[string]any{"valid": false}, func(all items) {
		checks := make([]func() bool, len(all))
		for i, it := range all {
			it.do(func(it *item) (err error) {
				if it.text("hmac") != "" {
					checks[i], err = q.hmacCheck(ctx, it, key, params.hashName)
				} else {
					checks[i], err = q.signatureCheck(ctx, it, key, &params)
				}
				return err
			})
		}
		q.useKey(ctx, all)
		batch.Run(len(all), runtime.GOMAXPROCS(0), func(i int) bool {
			if all[i].failed == nil {
				all[i].result = map[string]any{"valid": checks[i]()}
			}
			return true
		})
	})
}

// hmacCheck has a device make the HMAC again, which takes the right to make one. Call isValid after that.
func (q *request) hmacCheck(ctx context.Context, it *item, key api.Key, hashName string) (isValid func() bool, err error) {
	if it.text("signature") != "" {
		return nil, invalid("give only one of signature and hmac")
	}
	number, given, err := decode("hmac", it.text("hmac"), base64.StdEncoding)
	if err != nil {
		return nil, err
	}
	return func() bool { return len(given) > 0 && hmac.Equal(it.output, given) }, q.planHMAC(ctx, it, key, number, hashName)
}

func (q *request) signatureCheck(ctx context.Context, it *item, key api.Key, params *scheme) (isValid func() bool, err error) {
	if !it.has("signature") {
		return nil, invalid("missing signature")
	}
	number, signature, err := decode("signature", it.text("signature"), params.encoding())
	if err != nil {
		return nil, err
	}
	_, public, err := q.publicKeyOf(ctx, key, number)
	if err != nil {
		return nil, err
	}
	digest, _, err := params.digest(q, it.fields, keytype.FromPublicKey(public))
	if err != nil {
		return nil, err
	}
	if key, ok := public.(*rsa.PublicKey); ok && params.padding != "pkcs1v15" && params.salt > key.Size()-params.hash.Size()-2 {
		q.warn("salt_length: a PSS signature of this key has no room for %d bytes", params.salt)
	}
	return func() bool { return params.verify(public, digest, signature) }, nil
}

func (s *scheme) verify(public crypto.PublicKey, digest, signature []byte) bool {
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
