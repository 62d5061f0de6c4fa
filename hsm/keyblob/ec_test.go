package keyblob_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// testdata/blob.py, which gets its domain parameters from OpenSSL, exchanges blobs of generic curves with this package.
func TestForeignBlobsOfGenericCurves(t *testing.T) {
	testtier.Programs(t, "python3", "openssl")
	dkek, text := random(32), hex.EncodeToString
	keys, next := newKeys(t, secret.Take(bytes.Clone(dkek))), newKeys(t, secret.Random(32))
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		private, _ := ecdsa.GenerateKey(row.Curve, rand.Reader)
		key := keyblob.EC{Key: private}
		scalar, _ := keyblob.Scalar(private)
		point, _ := keytype.MarshalPoint(&private.PublicKey)
		ours, err := keys.Wrap(key)
		if err != nil {
			t.Fatal(err)
		}
		full := request{
			Op: "build", DKEK: text(dkek), Type: 12, Bits: row.Bits, Curve: keytypetest.OpenSSLName(row),
			Numbers: map[string]string{"d": text(scalar), "Q": text(point)},
		}
		emptyA, mismatched, read := full, full, full
		emptyA.Lean = true
		mismatched.Replace = map[string]string{"d": "01"}
		read.Op, read.Blob = "read", text(ours)
		answers := ask(t, []request{full, emptyA, mismatched, read})

		for _, a := range answers[:2] {
			rewrapped, err := keyblob.Rewrap(keys, next, fromHex(t, a.Blob))
			if err != nil {
				t.Fatal(err)
			}
			if back, err := next.Unwrap(rewrapped); err != nil || !same(key, back) {
				t.Errorf("another key was unwrapped: %v", err)
			}
		}
		// Only a multiplication detects the mismatch, so the second error shows that none took place.
		if _, err := keys.Unwrap(fromHex(t, answers[2].Blob)); !errors.Is(err, keyblob.ErrMalformed) {
			t.Errorf("Unwrap of a mismatched pair: %v", err)
		}
		if _, err := keys.UnwrapConstantTime(fromHex(t, answers[2].Blob)); !errors.Is(err, keyblob.ErrUnsupported) {
			t.Errorf("UnwrapConstantTime of a mismatched pair: %v", err)
		}
		if got := answers[3].Numbers; got["d"] != text(scalar) || got["Q"] != text(point) {
			t.Error("blob.py reads another key")
		}
	})
}
