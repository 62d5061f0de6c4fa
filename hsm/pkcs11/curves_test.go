//go:build pkcs11 && linux

package pkcs11_test

import (
	"crypto/fips140"
	"math/big"
	"os"
	"os/exec"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

// Without a login, a token offers a generic curve only if it passes the test or is enrolled. A failure proves nothing
// then, so the login repeats the test.
func TestGenericCurveNeedsATrial(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.at(t, "C_GenerateKeyPair", "return 140") // CKR_CURVE_NOT_SUPPORTED, for the first curve that is tried
	device := openWithAllTypes(t, pkcs11.Options{Module: module.path})
	if got := device.Capabilities(); got.Supports(hsm.ECDSAP192) || !got.Supports(hsm.ECDSASecp256k1) {
		t.Errorf("the token offers %v", got.Types)
	}
	must(t, device.Login(t.Context(), text(pin)))
	if got := device.Capabilities(); !got.Supports(hsm.ECDSAP192) {
		t.Errorf("after the login, the token offers %v", got.Types)
	}
	enrolled := []hsm.KeyType{hsm.ECDSAP192}
	if got := openWithAllTypes(t, pkcs11.Options{Types: enrolled}).Capabilities(); !slices.Equal(got.Types, enrolled) {
		t.Errorf("the enrolled token offers %v", got.Types)
	}
}

// A key moves from SoftHSM2 to the host and back. It then agrees with points that also read as DER.
func TestGenericCurvesInSoftHSM(t *testing.T) {
	newTokens(t, "a token")
	device := openWithAllTypes(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	keys, err := keyblob.NewKeys(dkek())
	must(t, err)
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		ctx, size := t.Context(), row.Bits/8
		_, err := device.Generate(ctx, 2, hsm.KeyType(row.Name), hsm.Attributes{})
		must(t, err)
		blob, err := device.Wrap(ctx, 2, "")
		must(t, err)
		must(t, device.Delete(ctx, 2))
		key, err := keys.Unwrap(blob)
		must(t, err)
		blob, err = keys.WrapForToken(key)
		must(t, err)
		_, err = device.Unwrap(ctx, 2, blob, hsm.Attributes{})
		must(t, err)
		defer device.Delete(ctx, 2)

		scalar, err := keyblob.Scalar(key.(keyblob.EC).Key)
		must(t, err)
		fill := func(n *big.Int) []byte { return n.FillBytes(make([]byte, size)) }
		for _, length := range [][]byte{{byte(2*size - 1)}, {0x81, byte(2*size - 2)}} {
			x := new(big.Int).SetBytes(slices.Concat(length, make([]byte, size-len(length))))
			for row.Y(x) == nil {
				x.Add(x, big.NewInt(1))
			}
			shared, err := device.ECDH(ctx, 2, slices.Concat([]byte{4}, fill(x), fill(row.Y(x))))
			must(t, err)
			//lint:ignore SA1019 there is no other API for these curves
			if want, _ := row.Curve.ScalarMult(x, row.Y(x), scalar); !shared.Equal(hsm.NewSecret(fill(want))) {
				t.Errorf("wrong secret for a point that begins with %x", length)
			}
		}
	})
}

func TestGenericCurveInAYubiHSM(t *testing.T) {
	l := newYubiHSM(t)
	if l.device.Capabilities().Supports(hsm.ECDSAP192) {
		t.Error("a curve that the device does not have is offered")
	}
	made, blob := l.makes(1, hsm.ECDSASecp256k1)
	must(t, l.device.Delete(t.Context(), 1))
	other, _ := l.makes(2, hsm.ECDSASecp256k1)
	_, err := l.device.Unwrap(t.Context(), 1, blob, sameKey)
	must(t, err)
	l.works(1, made)
	l.works(2, other)
}

// With fips140=only, a token offers no generic curve, and such a key does not prevent a listing.
func TestGenericCurveWithFIPSOnly(t *testing.T) {
	if !fips140.Enforced() {
		newTokens(t, "a token")
		tool(t, "--keypairgen", "--key-type", "EC:secp256k1", "--id", "01")
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "GODEBUG=fips140=only")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	device := openWithAllTypes(t, pkcs11.Options{Token: "a token"})
	if device.Capabilities().Supports(hsm.ECDSASecp256k1) {
		t.Error("the curve is offered")
	}
	must(t, device.Login(t.Context(), text(pin)))
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 || objects[0].Public != nil {
		t.Errorf("%+v, %v", objects, err)
	}
}
