package publickey

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Placeholder returns a public key that crypto/x509 accepts. It takes the place of a key that crypto/x509 refuses,
// while that package reads or writes the other fields of a certificate or request. Its private key is 1, so it
// must never remain in a result.
func Placeholder() *ecdsa.PublicKey {
	p256 := elliptic.P256().Params()
	generator := slices.Concat([]byte{uncompressed}, p256.Gx.Bytes(), p256.Gy.Bytes())
	key, _ := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), generator) // cannot fail for this point
	return key
}

// ReplaceSPKI returns a copy of tbs, the signed part of a certificate or request, with another SubjectPublicKeyInfo.
// It also returns the previous SubjectPublicKeyInfo.
func ReplaceSPKI(tbs, spki []byte) (rewritten, previous []byte, err error) {
	var fields []asn1.RawValue
	if _, err := asn1.Unmarshal(tbs, &fields); err != nil {
		return nil, nil, err
	}
	var spkiIndex int
	switch {
	case len(fields) == 4: // a request: version, subject, key, attributes
		spkiIndex = 2
	case len(fields) > 5 && fields[0].Class == asn1.ClassUniversal: // a version 1 certificate omits its version
		spkiIndex = 5
	case len(fields) > 6: // a certificate: version, serial number, algorithm, issuer, validity, subject, key
		spkiIndex = 6
	default:
		return nil, nil, errors.New("the data is neither a certificate nor a certificate request")
	}
	previous, fields[spkiIndex].FullBytes = fields[spkiIndex].FullBytes, spki
	rewritten, err = asn1.Marshal(fields)
	return rewritten, previous, err
}

// ParseRequest is [x509.ParseCertificateRequest] for all the keys that [ParseCertificate] accepts. It does not
// verify the signature.
func ParseRequest(der []byte) (*x509.CertificateRequest, error) {
	return parseAnyKey(der, x509.ParseCertificateRequest, func(r *x509.CertificateRequest, tbs, spki []byte, key any) {
		r.Raw, r.RawTBSCertificateRequest, r.RawSubjectPublicKeyInfo, r.PublicKey = der, tbs, spki, key
	})
}

func parseCertificateAnyKey(der []byte) (*x509.Certificate, error) {
	return parseAnyKey(der, x509.ParseCertificate, func(c *x509.Certificate, tbs, spki []byte, key any) {
		c.Raw, c.RawTBSCertificate, c.RawSubjectPublicKeyInfo, c.PublicKey = der, tbs, spki, key
	})
}

// parseAnyKey parses a certificate or request, even if crypto/x509 refuses the curve or encoding of its EC key.
//
// If parse fails, it is retried on a copy of der in which the key is replaced by the [Placeholder]. restore must then
// put the real values back into the result: tbs is the original signed part, key is the real public key, and spki is
// that key's [NormaliseSPKI] encoding.
func parseAnyKey[T any](
	der []byte, parse func([]byte) (*T, error), restore func(parsed *T, tbs, spki []byte, key any),
) (*T, error) {
	parsed, parseErr := parse(der)
	if parseErr == nil {
		return parsed, nil
	}
	// Unless der turns out to contain a supported EC key, the original error is returned.
	var parts []asn1.RawValue // the signed part, the algorithm and the signature
	if rest, err := asn1.Unmarshal(der, &parts); err != nil || len(rest) > 0 || len(parts) == 0 {
		return nil, parseErr
	}
	tbs := parts[0].FullBytes
	placeholder, _ := keytype.MarshalPublic(Placeholder()) // cannot fail for this key
	rewritten, spki, err := ReplaceSPKI(tbs, placeholder)
	if err != nil {
		return nil, parseErr
	}
	spki = NormaliseSPKI(spki)
	key, err := keytype.ParsePublic(spki)
	if _, isEC := key.(*ecdsa.PublicKey); err != nil || !isEC {
		return nil, parseErr
	}
	parts[0].FullBytes = rewritten
	if rewritten, err = asn1.Marshal(parts); err != nil {
		return nil, parseErr
	}
	if parsed, err = parse(rewritten); err != nil {
		return nil, err
	}
	restore(parsed, tbs, spki, key)
	return parsed, nil
}
