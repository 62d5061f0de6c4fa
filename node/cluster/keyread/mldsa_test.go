package keyread

import (
	"bytes"
	"crypto/x509/pkix"
	"encoding/asn1"
	"strings"
	"testing"

	"github.com/cloudflare/circl/sign/mldsa/mldsa65"

	"github.com/keycustodian/keycustodian/hsm"
)

// The three forms of RFC 9881, with the keys that circl expands from a seed.
func TestFormsOfMLDSA(t *testing.T) {
	marshal := func(value any) []byte {
		der, err := asn1.Marshal(value)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	seed := [32]byte{1}
	public, private := mldsa65.NewKeyFromSeed(&seed)
	for name, form := range map[string]struct {
		key     any
		refusal string
	}{
		"seed":         {asn1.RawValue{Class: asn1.ClassContextSpecific, Bytes: seed[:]}, ""},
		"both":         {struct{ Seed, Expanded []byte }{seed[:], private.Bytes()}, ""},
		"expanded":     {private.Bytes(), "must include its seed"},
		"another seed": {struct{ Seed, Expanded []byte }{make([]byte, 32), private.Bytes()}, "does not match its expanded key"},
	} {
		f, err := Read(marshal(struct {
			Version   int
			Algorithm pkix.AlgorithmIdentifier
			Key       []byte
		}{0, pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{2, 16, 840, 1, 101, 3, 4, 3, 18}}, marshal(form.key)}), with(""))
		if form.refusal != "" {
			if err == nil || !strings.Contains(err.Error(), form.refusal) {
				t.Errorf("%s: %v", name, err)
			}
		} else if err != nil || f.Keys[0].Type != hsm.MLDSA65 || !bytes.HasSuffix(f.Keys[0].Public, public.Bytes()) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
