package keytype_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"math/big"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

func TestEveryRowIsFound(t *testing.T) {
	for _, row := range keytype.All() {
		if family, _, _ := strings.Cut(row.Name, "-"); family != row.Family || keytype.ByName(row.Name).Bits != row.Bits {
			t.Errorf("%s: the name is there twice, or does not begin with the family %q", row.Name, row.Family)
		}
		found := keytype.BySize(row.Family, row.Bits)
		if row.HasAmbiguousSize() && (found.Generic || found.Curve == nil) {
			t.Errorf("the size of %s selects %s, but hsm/keyfile requires the NIST curve", row.Name, found.Name)
		}
		if !row.HasAmbiguousSize() && found.Name != row.Name {
			t.Errorf("%s is not found by its size", row.Name)
		}
		if (row.Curve != nil) != (row.Family == keytype.EC) || (row.OID != nil) != (row.Family == keytype.EC || row.Family == keytype.Ed25519) {
			t.Errorf("%s: its curve or its OID is missing, or must not be there", row.Name)
			continue
		}
		if row.OID != nil && keytype.ByOID(row.OID).Name != row.Name {
			t.Errorf("%s is not found by its OID", row.Name)
		}
		if !row.Symmetric() && keytype.FromPublicKey(keytypetest.Public(t, row)).Name != row.Name {
			t.Errorf("%s is not found by a public key", row.Name)
		}
	}
}

func TestNothingElseIsFound(t *testing.T) {
	other := *elliptic.P256().Params()
	for what, found := range map[string]keytype.Type{
		"no name": keytype.ByName(""), "another name": keytype.ByName("ecdsa-p255"), "another size": keytype.BySize(keytype.RSA, 1536),
		"no curve": keytype.ByCurve(nil), "another curve": keytype.ByCurve(&other), "no OID": keytype.ByOID(nil), "no key": keytype.FromPublicKey(nil),
	} {
		if found.Name != "" || found.Curve != nil {
			t.Errorf("%s: found %s", what, found.Name)
		}
	}
}

// Code elsewhere assumes this of every curve.
func TestCurves(t *testing.T) {
	for _, row := range keytype.All() {
		if row.Curve == nil {
			continue
		}
		c := row.Curve.Params()
		if c.BitSize != row.Bits || row.Bits > 521 {
			t.Errorf("%s: %d bits, its curve has %d; hsm/keyblob and hsm/smartcard read 521 at most", row.Name, row.Bits, c.BitSize)
		}
		if row.Generic && (row.Bits%8 != 0 || c.N.BitLen() != row.Bits) {
			t.Errorf("%s: the encodings require a field and an order of the same number of whole bytes", row.Name)
		}
		key, err := ecdsa.GenerateKey(row.Curve, rand.Reader)
		if err != nil {
			t.Fatal(err)
		}
		point := must(keytype.MarshalPoint(&key.PublicKey))
		x, y := new(big.Int).SetBytes(point[1:1+len(point)/2]), new(big.Int).SetBytes(point[1+len(point)/2:])
		if got := row.Y(x); got == nil || (got.Cmp(y) != 0 && got.Add(got, y).Cmp(c.P) != 0) {
			t.Errorf("%s: the coefficients do not match the curve's arithmetic", row.Name)
		}
		der, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
		if (err != nil) != row.Generic {
			t.Errorf("%s is Generic: %v, but crypto/x509 says: %v", row.Name, row.Generic, err)
		}
		if err == nil && !bytes.Contains(der, row.OID) {
			t.Errorf("%s: crypto/x509 writes another OID than %x", row.Name, row.OID)
		}
	}
}

func TestSamePublic(t *testing.T) {
	row := keytype.ByName("ecdsa-p256")
	a, b, other := keytypetest.Public(t, row), keytypetest.Public(t, row), keytypetest.Public(t, keytype.ByName("ed25519"))
	if !keytype.PublicKeysEqual(a, a) || !keytype.PublicKeysEqual(nil, nil) {
		t.Error("the same keys differ")
	}
	for i, pair := range [][2]any{{a, b}, {a, other}, {a, nil}, {nil, a}, {"no key", "no key"}} {
		if keytype.PublicKeysEqual(pair[0], pair[1]) {
			t.Errorf("pair %d is the same", i)
		}
	}
}

func TestCurveNames(t *testing.T) {
	if got := keytype.CurveNames([]elliptic.Curve{keytype.P192, elliptic.P256(), elliptic.P521()}, "or"); got != "P-192, P-256 or P-521" {
		t.Error(got)
	}
}
