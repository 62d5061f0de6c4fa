package keyread

import (
	"bytes"
	"crypto/mldsa"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
)

// parameterSets maps object identifiers (RFC 9881) to the parameter sets of the ML-DSA signature scheme.
var parameterSets = map[string]mldsa.Parameters{
	"2.16.840.1.101.3.4.3.17": mldsa.MLDSA44(),
	"2.16.840.1.101.3.4.3.18": mldsa.MLDSA65(),
	"2.16.840.1.101.3.4.3.19": mldsa.MLDSA87(),
}

// fromMLDSA parses an ML-DSA key in PKCS #8. The key must contain its seed, either alone or together with the
// expanded key, as OpenSSL writes it. crypto/x509 accepts only the first form.
func fromMLDSA(der []byte) (*File, error) {
	var info struct {
		Version   int
		Algorithm pkix.AlgorithmIdentifier
		Key       asn1.RawValue // points into der, which the caller wipes
	}
	if _, err := asn1.Unmarshal(der, &info); err != nil {
		return nil, ErrUnknownFormat
	}
	parameters, known := parameterSets[info.Algorithm.Algorithm.String()]
	if !known {
		return nil, ErrUnknownFormat
	}

	// The private key is either a SEQUENCE of the seed and the expanded key, or a single value. A single value is
	// assumed to be the seed. If it is the expanded key instead, the length check rejects it.
	var private struct{ Seed, Expanded asn1.RawValue }
	if _, err := asn1.Unmarshal(info.Key.Bytes, &private); err != nil {
		if _, err := asn1.Unmarshal(info.Key.Bytes, &private.Seed); err != nil {
			return nil, errors.New("the ML-DSA key is damaged: copy or export the key again")
		}
	}
	if len(private.Seed.Bytes) != mldsa.PrivateKeySize {
		return nil, fmt.Errorf("%w: the ML-DSA key must include its seed, which cannot be derived from an expanded key",
			plainkey.ErrUnsupported)
	}

	key := keyblob.MLDSA{Parameters: parameters, Seed: bytes.Clone(private.Seed.Bytes)}
	// Check that the seed belongs to the expanded key: an expanded key and its public key both begin with the same
	// 32-byte value ρ (FIPS 204, algorithms 22 and 24).
	if expanded := private.Expanded.Bytes; expanded != nil &&
		!bytes.HasPrefix(expanded, key.Public().(*mldsa.PublicKey).Bytes()[:32]) {
		key.Wipe()
		return nil, errors.New("the ML-DSA key is damaged: its seed does not match its expanded key; " +
			"copy or export the key again")
	}
	return singleKeyFile("PKCS #8", key)
}
