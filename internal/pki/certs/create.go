package certs

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"io"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// crypto/x509 cannot encode keys on the generic curves: Brainpool, secp256k1 and P-192. This file therefore lets it
// build the to-be-signed (TBS) part with a placeholder key, substitutes the real key, and signs the result itself.

// CreateRequest is [x509.CreateCertificateRequest] for keys on all curves of package keytype.
// It ignores the template's SignatureAlgorithm.
func CreateRequest(template x509.CertificateRequest, key crypto.Signer) ([]byte, error) {
	template.SignatureAlgorithm = x509.UnknownSignatureAlgorithm
	recorder := &tbsRecorder{public: keyOrPlaceholder(key.Public())}
	// The recorder always makes the call fail, so the error matters only if nothing was recorded.
	if _, err := x509.CreateCertificateRequest(rand.Reader, &template, recorder); recorder.tbs == nil {
		return nil, err
	}
	return signWithSubjectKey(key, recorder.tbs, key.Public())
}

// Create is [x509.CreateCertificate] for subjects and issuers on all curves of package keytype.
// It ignores the template's SignatureAlgorithm.
func Create(template, parent x509.Certificate, subject crypto.PublicKey, key crypto.Signer) ([]byte, error) {
	if parent.PublicKey != nil && !keytype.PublicKeysEqual(parent.PublicKey, key.Public()) {
		return nil, errors.New("the issuer's certificate is for another key")
	}
	if keytype.FromPublicKey(subject).Generic && template.IsCA && len(template.SubjectKeyId) == 0 {
		// crypto/x509 would derive the key ID from the placeholder. This is its method (RFC 7093, section 2).
		point, err := keytype.MarshalPoint(subject.(*ecdsa.PublicKey))
		if err != nil {
			return nil, err
		}
		sum := sha256.Sum256(point)
		template.SubjectKeyId = sum[:20]
	}

	recorder := &tbsRecorder{public: keyOrPlaceholder(key.Public())}
	parent.PublicKey, template.SignatureAlgorithm = recorder.public, AlgorithmFor(key.Public()).id
	_, err := x509.CreateCertificate(rand.Reader, &template, &parent, keyOrPlaceholder(subject), recorder)
	if recorder.tbs == nil { // as in CreateRequest, err is otherwise the recorder's own
		return nil, err
	}
	return signWithSubjectKey(key, recorder.tbs, subject)
}

// keyOrPlaceholder returns public, or a placeholder if crypto/x509 does not support its curve.
func keyOrPlaceholder(public crypto.PublicKey) crypto.PublicKey {
	if keytype.FromPublicKey(public).Generic {
		return publickey.Placeholder()
	}
	return public
}

// tbsRecorder is a [crypto.MessageSigner] that records the bytes to be signed, and then fails.
type tbsRecorder struct {
	public crypto.PublicKey
	tbs    []byte
}

func (r *tbsRecorder) Public() crypto.PublicKey { return r.public }

func (r *tbsRecorder) SignMessage(_ io.Reader, tbs []byte, _ crypto.SignerOpts) ([]byte, error) {
	r.tbs = tbs
	return nil, errors.ErrUnsupported
}

func (r *tbsRecorder) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errors.ErrUnsupported
}

// signWithSubjectKey puts the subject's key into tbs, which may contain a placeholder, and signs the result.
func signWithSubjectKey(key crypto.Signer, tbs []byte, subject crypto.PublicKey) ([]byte, error) {
	spki, err := keytype.MarshalPublic(subject)
	if err != nil {
		return nil, err
	}
	if tbs, _, err = publickey.ReplaceSPKI(tbs, spki); err != nil {
		return nil, err
	}
	return Sign(key, tbs)
}

// Algorithm is a signature algorithm.
type Algorithm struct {
	DER  []byte      // the AlgorithmIdentifier
	Hash crypto.Hash // zero for Ed25519
	id   x509.SignatureAlgorithm
}

// AlgorithmFor returns the algorithm that [Sign] uses with a key. For the keys that crypto/x509 supports, it is
// that package's default.
// An ECDSA key uses SHA-384 on brainpoolP384r1, SHA-512 on brainpoolP512r1, and SHA-256 on the other generic
// curves.
func AlgorithmFor(public crypto.PublicKey) Algorithm {
	// These are AlgorithmIdentifiers in DER. ecdsaWithSHA2 omits the last byte, which selects the hash.
	const ecdsaWithSHA2 = "\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03"
	const sha256WithRSA = "\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b\x05\x00"
	const pureEd25519 = "\x30\x05\x06\x03\x2b\x65\x70"
	switch public := public.(type) {
	case *rsa.PublicKey:
		return Algorithm{[]byte(sha256WithRSA), crypto.SHA256, x509.SHA256WithRSA}
	case *ecdsa.PublicKey:
		switch public.Params().BitSize {
		case 384:
			return Algorithm{[]byte(ecdsaWithSHA2 + "\x03"), crypto.SHA384, x509.ECDSAWithSHA384}
		case 512, 521:
			return Algorithm{[]byte(ecdsaWithSHA2 + "\x04"), crypto.SHA512, x509.ECDSAWithSHA512}
		}
		return Algorithm{[]byte(ecdsaWithSHA2 + "\x02"), crypto.SHA256, x509.ECDSAWithSHA256}
	}
	return Algorithm{DER: []byte(pureEd25519), id: x509.PureEd25519}
}

// Sign returns the certificate, request or CRL whose signed part is tbs. It verifies the new signature.
func Sign(key crypto.Signer, tbs []byte) ([]byte, error) {
	algorithm := AlgorithmFor(key.Public())
	signature, err := crypto.SignMessage(key, rand.Reader, tbs, algorithm.Hash)
	if err != nil {
		return nil, err
	}
	bitString := asn1.RawValue{Tag: asn1.TagBitString, Bytes: append([]byte{0}, signature...)} // 0 unused bits
	der, err := asn1.Marshal([]asn1.RawValue{{FullBytes: tbs}, {FullBytes: algorithm.DER}, bitString})
	if err != nil {
		return nil, err
	}
	return der, CheckSignature(der, key.Public())
}
