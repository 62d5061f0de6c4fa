package keyread

import (
	"encoding/asn1"
	"fmt"

	"golang.org/x/crypto/cryptobyte"
	tags "golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// fromGenericCurve reads PKCS #8 or SEC 1 with a named curve that package keytype supports and crypto/x509 does not.
// It returns [ErrUnknownFormat] for any other input.
func fromGenericCurve(der []byte) (*File, error) {
	format := "PKCS #8"
	if converted := convertSEC1(der); converted != nil {
		defer secret.Wipe(converted)
		format, der = "SEC 1", converted
	}
	keyType := keytype.FromPKCS8(der)
	if !keyType.Generic {
		return nil, ErrUnknownFormat
	}
	key, err := keytype.ParsePrivate(der)
	if err != nil {
		return nil, fmt.Errorf("cannot parse the %s private key: %w", keyType.Name, err)
	}
	return singleKeyFile(format, key)
}

// convertSEC1 wraps an ECPrivateKey (RFC 5915) in PKCS #8. It returns nil if der is not an ECPrivateKey with a named
// curve. The caller must wipe the result.
func convertSEC1(der []byte) []byte {
	var key struct {
		Version int
		Scalar  asn1.RawValue         // points into der, whereas a []byte would be a copy
		Curve   asn1.ObjectIdentifier `asn1:"explicit,tag:0"`
	}
	if _, err := asn1.Unmarshal(der, &key); err != nil {
		return nil
	}

	// Allocate enough in advance: growing the buffer would leave an unwiped copy of the key in memory.
	b := cryptobyte.NewBuilder(make([]byte, 0, 2*len(der)+64))
	b.AddASN1(tags.SEQUENCE, func(b *cryptobyte.Builder) {
		b.AddASN1Int64(0) // the version
		b.AddASN1(tags.SEQUENCE, func(b *cryptobyte.Builder) {
			b.AddASN1ObjectIdentifier(asn1.ObjectIdentifier{1, 2, 840, 10045, 2, 1}) // id-ecPublicKey
			b.AddASN1ObjectIdentifier(key.Curve)
		})
		b.AddASN1OctetString(der)
	})
	pkcs8, _ := b.Bytes() // nil after an error
	return pkcs8
}
