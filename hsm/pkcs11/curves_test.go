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

func TestGenericCurveNeedsATrial(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	for name, c := range map[string]struct {
		options         pkcs11.Options
		p192, secp256k1 bool
	}{
		"trial":    {pkcs11.Options{}, false, true},
		"to enrol": {pkcs11.Options{UntriedCurves: true}, true, true},
		"enrolled": {pkcs11.Options{Types: []hsm.KeyType{hsm.ECDSAP192}}, true, false},
	} {
		module.at(t, "C_GenerateKeyPair", "return 140") // CKR_CURVE_NOT_SUPPORTED, for the first curve that is tried
		c.options.Module = module.path
		got := open(t, c.options).Capabilities()
		if got.Supports(hsm.ECDSAP192) != c.p192 || got.Supports(hsm.ECDSASecp256k1) != c.secp256k1 {
			t.Errorf("%s: the token offers %v", name, got.Types)
		}
	}
}

// A key moves from SoftHSM2 to the host and back. It then agrees with points that also read as DER.
func TestGenericCurvesInSoftHSM(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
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
	device := open(t, pkcs11.Options{Token: "a token"})
	if device.Capabilities().Supports(hsm.ECDSASecp256k1) {
		t.Error("the curve is offered")
	}
	must(t, device.Login(t.Context(), text(pin)))
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 || objects[0].Public != nil {
		t.Errorf("%+v, %v", objects, err)
	}
}
