package transit

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/mldsa"
	"crypto/rsa"
	"encoding/base64"
	"math/big"
	"runtime"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
)

// maxGenericBatch limits the signatures that one request may verify on a generic curve, which is one that the standard
// library does not implement. Most of these curves are slow, and a client's rate limits do not apply to verification.
const maxGenericBatch = 32

// verify checks signatures and HMACs. Signatures are verified locally with the public key, whereas HMACs have to be
// recomputed by the cluster.
func verify(s *server, ctx context.Context, q *request) (*response, error) {
	params, err := q.scheme()
	if err != nil {
		return nil, err
	}
	key, err := s.lookUpKey(ctx, q.keyName)
	if err != nil {
		return nil, err
	}
	count := len(valueOf[[]any](q.fields, "batch_input"))
	if count > maxGenericBatch && keytype.ByName(key.Type).Generic {
		return nil, invalid("batch_input: a request can verify at most %d signatures of type %s, not %d: "+
			"send several requests", maxGenericBatch, key.Type, count)
	}
	failedItemFields := map[string]any{"valid": false}
	return s.processItems(ctx, q, failedItemFields, func(all items) { q.verifyItems(ctx, all, key, &params) })
}

// verifyItems sets the result or the failure of each item. An item is one element of batch_input, or the whole request
// if there is no batch.
func (q *request) verifyItems(ctx context.Context, all items, key api.Key, params *scheme) {
	// Validate the items, and prepare a check for each. An error becomes the failure of that item alone.
	checks := make([]func() bool, len(all))
	for i, it := range all {
		it.do(func(it *item) (err error) {
			if it.text("hmac") != "" {
				checks[i], err = q.hmacCheck(ctx, it, key, params)
			} else {
				checks[i], err = q.signatureCheck(ctx, it, key, params)
			}
			return err
		})
	}

	// Have the cluster recompute the HMACs, and then run the checks in parallel.
	q.runKeyOps(ctx, all)
	batch.Run(len(all), runtime.GOMAXPROCS(0), func(i int) (proceed bool) {
		if all[i].failure == nil {
			all[i].result = map[string]any{"valid": checks[i]()}
		}
		return true
	})
}

// hmacCheck prepares an item so that [request.runKeyOps] recomputes its HMAC, which requires the permission to create
// HMACs. The caller must run runKeyOps before it calls isValid.
func (q *request) hmacCheck(
	ctx context.Context, it *item, key api.Key, params *scheme,
) (isValid func() bool, err error) {
	if it.text("signature") != "" {
		return nil, invalid("specify only one of signature and hmac")
	}
	keyVersion, presentedMAC, err := decode("hmac", it.text("hmac"), base64.StdEncoding)
	if err != nil {
		return nil, err
	}
	if params.hashSource == hashOnlyOldField && len(presentedMAC) == hashes[defaultHash].Size() {
		// Vault may accept this HMAC, so it must not be reported as invalid.
		return nil, invalid("algorithm: Vault ignores this field when it verifies, and uses %s: "+
			"send the hash in hash_algorithm", defaultHash)
	}
	isValid = func() bool { return len(presentedMAC) > 0 && hmac.Equal(it.output, presentedMAC) }
	return isValid, q.prepareHMAC(ctx, it, key, keyVersion, params.hashName)
}

// signatureCheck validates an item's fields and returns a function that verifies its signature. The functions of
// different items can run concurrently.
func (q *request) signatureCheck(
	ctx context.Context, it *item, key api.Key, params *scheme,
) (isValid func() bool, err error) {
	if !it.has("signature") {
		return nil, invalid("missing signature")
	}
	keyVersion, signature, err := decode("signature", it.text("signature"), params.encoding())
	if err != nil {
		return nil, err
	}
	_, public, err := q.publicKeyOf(ctx, key, keyVersion)
	if err != nil {
		return nil, err
	}
	digest, _, err := params.digest(q, it.fields, keytype.FromPublicKey(public))
	if err != nil {
		return nil, err
	}

	if rsaKey, ok := public.(*rsa.PublicKey); ok && params.padding != "pkcs1v15" {
		// The PSS encoding must hold the salt, the digest and two further bytes.
		if maxSalt := rsaKey.Size() - params.hash.Size() - 2; params.salt > maxSalt {
			q.warn("salt_length: a salt of %d bytes is too long for a PSS signature with this key, "+
				"so the signature is reported as invalid: specify the signer's salt length, or auto", params.salt)
		}
	}
	return func() bool { return params.verify(public, digest, signature) }, nil
}

// verify reports whether signature is valid. For Ed25519 and ML-DSA, digest is the message itself.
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
		// A JSON Web Signature is the concatenation of r and s, each padded to the size of the curve.
		size := (key.Curve.Params().BitSize + 7) / 8
		return len(signature) == 2*size &&
			ecdsa.Verify(key, digest, new(big.Int).SetBytes(signature[:size]), new(big.Int).SetBytes(signature[size:]))
	case *rsa.PublicKey:
		// s.padding is "pss", "pkcs1v15" or unspecified. If it is unspecified, both paddings are tried, because
		// cosign signs with pkcs1v15 but omits the padding when it verifies.
		options := &rsa.PSSOptions{SaltLength: min(s.salt, key.Size()), Hash: s.hash}
		if s.padding != "pkcs1v15" && rsa.VerifyPSS(key, s.hash, digest, signature, options) == nil {
			return true
		}
		return s.padding != "pss" && rsa.VerifyPKCS1v15(key, s.hash, digest, signature) == nil
	}
	return false
}
