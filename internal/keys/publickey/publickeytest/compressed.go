// Package publickeytest encodes public keys in forms that other programs may produce, for testing parsers.
package publickeytest

import (
	"bytes"
	"encoding/asn1"
	"testing"
)

// Compressed returns an elliptic curve key's SubjectPublicKeyInfo with a compressed point, and that point.
func Compressed(t testing.TB, spki []byte) (compressed, point []byte) {
	t.Helper()
	var info struct {
		Algorithm asn1.RawValue
		Point     asn1.BitString
	}
	if _, err := asn1.Unmarshal(spki, &info); err != nil {
		t.Fatal(err)
	}
	uncompressed := info.Point.Bytes
	point = bytes.Clone(uncompressed[:1+len(uncompressed)/2])
	point[0] = 2 + uncompressed[len(uncompressed)-1]&1
	info.Point = asn1.BitString{Bytes: point, BitLength: 8 * len(point)}
	compressed, err := asn1.Marshal(info)
	if err != nil {
		t.Fatal(err)
	}
	return compressed, point
}
