package pkcs11

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"hash"
	"math/big"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
)

// maxDigest limits the input of a mechanism that does not hash. It exceeds the size in bytes of every supported
// digest, even within a DigestInfo (the ASN.1 structure that PKCS #1 v1.5 signs).
const maxDigest = 128

// signing is the state of a single-part or multi-part operation that signs or verifies.
type signing struct {
	// mechanism is the algorithm and its parameters. Its dataHash is the hash to apply to the input, or 0 if the
	// caller supplies the digest. Its paddingHash is the hash for RSA-PSS, or 0 for other signatures.
	mechanism mechanism
	key       *object
	hash      hash.Hash           // nil if the caller supplies the digest
	data      []byte              // the caller's digest, if hash is nil
	message   tobesigned.Recorder // a copy of the data written to hash, which the key's approvers can inspect
}

func newSigning(m mechanism, key *object) *signing {
	s := &signing{mechanism: m, key: key}
	if m.dataHash != 0 {
		s.hash = m.dataHash.New()
	}
	return s
}

// update adds the next part of the input. It hashes data or, if the mechanism does not hash, buffers it.
func (s *signing) update(data []byte) error {
	if s.hash != nil {
		s.hash.Write(data)
		s.message.Write(data)
		return nil
	}
	if s.mechanism.kind == ckmECDSA {
		data = data[:min(len(data), maxDigest-len(s.data))] // ECDSA ignores the rest
	}
	if len(s.data)+len(data) > maxDigest {
		return refuse(ckrDataLenRange,
			"the input of %d bytes is too long for a digest: hash the data first, or use a mechanism that hashes it",
			len(s.data)+len(data))
	}
	s.data = append(s.data, data...)
	return nil
}

// digest returns the digest to sign, and the options for a crypto.Signer.
func (s *signing) digest() ([]byte, crypto.SignerOpts, error) {
	digest, hashFunc := s.data, s.mechanism.dataHash
	if s.hash != nil {
		digest = s.hash.Sum(nil)
	}
	switch {
	case s.mechanism.paddingHash != 0: // PSS
		if pssHash := s.mechanism.paddingHash; len(digest) != pssHash.Size() {
			return nil, nil, refuse(ckrDataLenRange, "the input of %d bytes has the wrong length for a %v digest: "+
				"hash the data first, with the hash that the PSS parameters specify", len(digest), pssHash)
		}
		return digest, &rsa.PSSOptions{Hash: s.mechanism.paddingHash, SaltLength: rsa.PSSSaltLengthEqualsHash}, nil
	case hashFunc != 0:
		return digest, hashFunc, nil
	case s.mechanism.kind == ckmRSAPKCS:
		return parseDigestInfo(digest)
	}
	return ecdsaDigest(digest, signatureSize(s.key.public)/2) // CKM_ECDSA, whose signature is twice the curve's size
}

// ecdsaDigest converts the input of CKM_ECDSA, which may have any length, to an equivalent digest with the
// length of a hash that the cluster supports. size is the curve's size in bytes.
//
// ECDSA interprets at most the first size bytes as a big-endian number, and the conversion preserves that number.
// Data that is shorter than size is padded with leading zeros, and any padding beyond size bytes goes at the end.
// With P-256, for example, 28 bytes get 4 leading zeros to pass as SHA-256, and 40 bytes get 8 trailing zeros to
// pass as SHA-384.
//
// Data of up to 20 bytes is treated as a SHA-1 digest, which the cluster signs only with keys marked as legacy.
func ecdsaDigest(data []byte, size int) ([]byte, crypto.SignerOpts, error) {
	if len(data) > crypto.SHA512.Size() {
		data = data[:min(len(data), size)]
	}
	for _, hashFunc := range []crypto.Hash{crypto.SHA1, crypto.SHA256, crypto.SHA384, crypto.SHA512} {
		if len(data) > 0 && len(data) <= hashFunc.Size() {
			digest := make([]byte, hashFunc.Size())
			leadingZeros := max(0, min(size, len(digest))-len(data))
			copy(digest[leadingZeros:], data)
			return digest, hashFunc, nil
		}
	}
	return nil, nil, refuse(ckrDataLenRange,
		"the input of CKM_ECDSA must be a digest of 1 to 64 bytes: hash the data first")
}

// signatureSize returns the length of a key's signatures, in bytes.
func signatureSize(public crypto.PublicKey) int {
	switch public := public.(type) {
	case *rsa.PublicKey:
		return public.Size()
	case *ecdsa.PublicKey:
		return 2 * fieldSize(public)
	}
	return 0
}

func fieldSize(public *ecdsa.PublicKey) int { return (public.Curve.Params().BitSize + 7) / 8 }

// sign requests the signature from the cluster, and returns it in the format of PKCS #11.
func (s *signing) sign(ctx context.Context, custodian Custodian) ([]byte, error) {
	digest, options, err := s.digest()
	if err != nil {
		return nil, err
	}
	signature, err := custodian.Sign(tobesigned.WithMessage(ctx, s.message.Bytes()), s.key.ref, digest, options)
	if err != nil {
		return nil, mapClusterError(err, nil)
	}
	if public, ok := s.key.public.(*ecdsa.PublicKey); ok {
		return rawSignature(signature, fieldSize(public))
	}
	return signature, nil
}

// ecdsaSignature is the ASN.1 structure of an ECDSA signature.
type ecdsaSignature struct{ R, S *big.Int }

// rawSignature converts a DER-encoded ECDSA signature to the format of PKCS #11: r followed by s, each padded
// to size bytes.
func rawSignature(der []byte, size int) ([]byte, error) {
	var sig ecdsaSignature
	inRange := func(n *big.Int) bool { return n.Sign() >= 0 && n.BitLen() <= 8*size }
	if rest, err := asn1.Unmarshal(der, &sig); err != nil || len(rest) > 0 || !inRange(sig.R) || !inRange(sig.S) {
		return nil, errors.New("pkcs11: internal error: the cluster returned a malformed ECDSA signature")
	}
	raw := make([]byte, 2*size)
	sig.R.FillBytes(raw[:size])
	sig.S.FillBytes(raw[size:])
	return raw, nil
}

// verify checks a signature locally with the public key, without contacting the cluster.
func (s *signing) verify(signature []byte) error {
	digest, options, err := s.digest()
	if err != nil {
		return err
	}
	if len(signature) != signatureSize(s.key.public) {
		return refuse(ckrSignatureLenRange,
			"the signature is %d bytes long, but this key requires %d: "+
				"check that it was made with this key and is raw binary, not DER or base64",
			len(signature), signatureSize(s.key.public))
	}
	valid := false
	switch public := s.key.public.(type) {
	case *ecdsa.PublicKey:
		half := len(signature) / 2
		parsed := ecdsaSignature{new(big.Int).SetBytes(signature[:half]), new(big.Int).SetBytes(signature[half:])}
		der, err := asn1.Marshal(parsed)
		valid = err == nil && ecdsa.VerifyASN1(public, digest, der)
	case *rsa.PublicKey:
		if pss, ok := options.(*rsa.PSSOptions); ok {
			valid = rsa.VerifyPSS(public, pss.Hash, digest, signature, pss) == nil
		} else {
			valid = rsa.VerifyPKCS1v15(public, options.HashFunc(), digest, signature) == nil
		}
	}
	if !valid {
		return ckrSignatureInvalid
	}
	return nil
}

// digestInfoPrefixes maps each supported hash to the bytes that precede the digest in its DigestInfo.
var digestInfoPrefixes = map[crypto.Hash][]byte{
	crypto.SHA1:   digestInfoPrefix(crypto.SHA1, 1, 3, 14, 3, 2, 26),
	crypto.SHA256: digestInfoPrefix(crypto.SHA256, 2, 16, 840, 1, 101, 3, 4, 2, 1),
	crypto.SHA384: digestInfoPrefix(crypto.SHA384, 2, 16, 840, 1, 101, 3, 4, 2, 2),
	crypto.SHA512: digestInfoPrefix(crypto.SHA512, 2, 16, 840, 1, 101, 3, 4, 2, 3),
}

// digestInfoPrefix computes the prefix for h, whose object identifier is algorithm.
func digestInfoPrefix(h crypto.Hash, algorithm ...int) []byte {
	der, err := asn1.Marshal(struct {
		Algorithm pkix.AlgorithmIdentifier
		Digest    []byte
	}{pkix.AlgorithmIdentifier{Algorithm: algorithm, Parameters: asn1.NullRawValue}, make([]byte, h.Size())})
	if err != nil {
		panic(err)
	}
	return der[:len(der)-h.Size()]
}

// parseDigestInfo extracts the digest and its hash from a DigestInfo, because the cluster signs bare digests.
// The cluster must reproduce the same bytes when it encodes the digest, so no other encoding is accepted.
func parseDigestInfo(data []byte) ([]byte, crypto.SignerOpts, error) {
	for hashFunc, prefix := range digestInfoPrefixes {
		if digest, ok := bytes.CutPrefix(data, prefix); ok && len(digest) == hashFunc.Size() {
			return digest, hashFunc, nil
		}
	}
	return nil, nil, refuse(ckrDataInvalid,
		"invalid input of %d bytes: CKM_RSA_PKCS requires a DigestInfo of SHA-256, SHA-384 or SHA-512; "+
			"to sign unhashed data, use CKM_SHA256_RSA_PKCS", len(data))
}
