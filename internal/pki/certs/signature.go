package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
)

// ErrUnsupportedAlgorithm means that a signature cannot be checked, so its validity is unknown.
var ErrUnsupportedAlgorithm = errors.New("the signature algorithm is not supported")

const oidPSS, oidMGF1, oidSHA1 = "1.2.840.113549.1.1.10", "1.2.840.113549.1.1.8", "1.3.14.3.2.26"

// signatureAlgorithms maps the OID of a signature algorithm to its key algorithm and hash. The hash is zero for
// Ed25519, which signs the message itself, and for RSA-PSS, whose parameters specify the hash.
var signatureAlgorithms = map[string]struct {
	key  x509.PublicKeyAlgorithm
	hash crypto.Hash
}{
	"1.3.14.3.2.29": {x509.RSA, crypto.SHA1}, oidPSS: {key: x509.RSA}, "1.3.101.112": {key: x509.Ed25519},
	"1.2.840.113549.1.1.5": {x509.RSA, crypto.SHA1}, "1.2.840.10045.4.1": {x509.ECDSA, crypto.SHA1},
	"1.2.840.113549.1.1.14": {x509.RSA, crypto.SHA224}, "1.2.840.10045.4.3.1": {x509.ECDSA, crypto.SHA224},
	"1.2.840.113549.1.1.11": {x509.RSA, crypto.SHA256}, "1.2.840.10045.4.3.2": {x509.ECDSA, crypto.SHA256},
	"1.2.840.113549.1.1.12": {x509.RSA, crypto.SHA384}, "1.2.840.10045.4.3.3": {x509.ECDSA, crypto.SHA384},
	"1.2.840.113549.1.1.13": {x509.RSA, crypto.SHA512}, "1.2.840.10045.4.3.4": {x509.ECDSA, crypto.SHA512},
}

// pssHashes maps the hash OID in RSA-PSS parameters to the hash. An absent OID means SHA-1.
var pssHashes = map[string]crypto.Hash{
	"": crypto.SHA1, oidSHA1: crypto.SHA1, "2.16.840.1.101.3.4.2.4": crypto.SHA224,
	"2.16.840.1.101.3.4.2.1": crypto.SHA256, "2.16.840.1.101.3.4.2.2": crypto.SHA384,
	"2.16.840.1.101.3.4.2.3": crypto.SHA512,
}

// CheckSignature verifies that signer has signed signedDER, which is a complete certificate, request or CRL. Its
// purpose is to identify the signer, not to judge the algorithm's strength, so it accepts SHA-1. It returns
// [ErrUnsupportedAlgorithm] for an unknown algorithm or key type.
func CheckSignature(signedDER []byte, signer crypto.PublicKey) error {
	var signed struct {
		Content   asn1.RawValue
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}
	if rest, err := asn1.Unmarshal(signedDER, &signed); err != nil || len(rest) > 0 {
		return errors.New("the signed data is malformed")
	}

	oid := signed.Algorithm.Algorithm.String()
	input, signature := signed.Content.FullBytes, signed.Signature.RightAlign()
	algorithm, known := signatureAlgorithms[oid]
	if oid == oidPSS {
		algorithm.hash, known = pssHash(signed.Algorithm.Parameters.FullBytes)
	}
	if !known {
		return ErrUnsupportedAlgorithm
	}
	if algorithm.hash != 0 {
		h := algorithm.hash.New()
		h.Write(input)
		input = h.Sum(nil)
	}

	var valid bool
	switch key := signer.(type) {
	case *rsa.PublicKey:
		if oid == oidPSS {
			valid = rsa.VerifyPSS(key, algorithm.hash, input, signature, nil) == nil // with a salt of any length
		} else {
			valid = algorithm.key == x509.RSA && rsa.VerifyPKCS1v15(key, algorithm.hash, input, signature) == nil
		}
	case *ecdsa.PublicKey:
		valid = algorithm.key == x509.ECDSA && ecdsa.VerifyASN1(key, input, signature)
	case ed25519.PublicKey:
		valid = algorithm.key == x509.Ed25519 && ed25519.Verify(key, input, signature)
	default:
		return ErrUnsupportedAlgorithm
	}
	if !valid {
		return errors.New("the signature does not match the key")
	}
	return nil
}

// pssHash returns the hash in RSASSA-PSS-params (RFC 4055). The parameters are supported only if the mask
// generation function is MGF1 with the same hash, as crypto/rsa requires.
func pssHash(der []byte) (_ crypto.Hash, supported bool) {
	var p struct {
		Hash pkix.AlgorithmIdentifier `asn1:"optional,explicit,tag:0"`
		Mask struct {
			Function asn1.ObjectIdentifier
			Hash     pkix.AlgorithmIdentifier
		} `asn1:"optional,explicit,tag:1"`
	}
	_, err := asn1.Unmarshal(der, &p)
	if err != nil || (p.Mask.Function != nil && p.Mask.Function.String() != oidMGF1) {
		return 0, false
	}
	hash := pssHashes[p.Hash.Algorithm.String()]
	return hash, hash != 0 && hash == pssHashes[p.Mask.Hash.Algorithm.String()]
}
