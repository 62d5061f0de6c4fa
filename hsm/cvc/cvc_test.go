package cvc_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

func ecSigner(t *testing.T, key *ecdsa.PrivateKey) cvc.Signer {
	t.Helper()
	return func(digest []byte) ([]byte, error) {
		der, err := ecdsa.SignASN1(rand.Reader, key, digest)
		if err != nil {
			return nil, err
		}
		return cvc.Plain(key.Curve, der)
	}
}

func ecKey(t *testing.T, curve elliptic.Curve) *ecdsa.PrivateKey {
	t.Helper()
	key, err := ecdsa.GenerateKey(curve, rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// A request that was written is read back. A flipped bit in it is noticed by the
// signature or by the parser.
func TestRequests(t *testing.T) {
	device := ecKey(t, elliptic.P256())
	rsaKey, err := rsa.GenerateKey(rand.Reader, 1024)
	if err != nil {
		t.Fatal(err)
	}
	signers := map[crypto.PublicKey]cvc.Signer{
		&rsaKey.PublicKey: func(digest []byte) ([]byte, error) {
			return rsa.SignPKCS1v15(nil, rsaKey, crypto.SHA256, digest)
		},
	}
	for _, curve := range []elliptic.Curve{elliptic.P224(), elliptic.P256(), elliptic.P384(), elliptic.P521()} {
		key := ecKey(t, curve)
		signers[&key.PublicKey] = ecSigner(t, key)
	}
	for public, sign := range signers {
		template := cvc.Template{Authority: "UTCA00001", Holder: "UTKEY00001", Public: public}
		request, err := template.Request(sign, "UTEMU00000000000", ecSigner(t, device))
		if err != nil {
			t.Fatal(err)
		}
		read, err := cvc.ParseRequest(request)
		if err != nil {
			t.Fatalf("%T: %v", public, err)
		}
		if read.Authority != template.Authority || read.Holder != template.Holder || !read.Public.(interface{ Equal(crypto.PublicKey) bool }).Equal(public) {
			t.Errorf("read %+v", read)
		}
		if err := read.Check(public); err != nil {
			t.Error(err)
		}
		if err := read.Check(&device.PublicKey); err == nil {
			t.Error("the signature verifies under another key")
		}
		inner := bytes.Index(request, []byte{0x42}) // the last tag before the outer signature
		for i := 8; i < inner; i++ {
			bad := bytes.Clone(request)
			bad[i] ^= 1
			if c, err := cvc.ParseRequest(bad); err == nil && c.Check(c.Public) == nil {
				t.Errorf("byte %d of %d was changed, and the request is still accepted", i, len(request))
			}
		}
	}
}

// The layout follows from TR-03110: tags and lengths of a P-256 key, written by hand.
func TestLayout(t *testing.T) {
	key := ecKey(t, elliptic.P256())
	out, err := cvc.Template{Authority: "A", Holder: "B", Public: &key.PublicKey}.Certificate(ecSigner(t, key))
	if err != nil {
		t.Fatal(err)
	}
	want := "7f2182" + "0189" + // certificate, 393 bytes
		"7f4e82" + "0142" + // body, 322 bytes
		"5f290100" + "420141" +
		"7f4982" + "0131" + "060a04007f00070202020203" +
		"8120ffffffff00000001000000000000000000000000ffffffffffffffffffffffff" +
		"8220ffffffff00000001000000000000000000000000fffffffffffffffffffffffc"
	got := hex.EncodeToString(out)
	if len(got) < len(want) || got[:6] != "7f2182" || got[len("7f21820189"):len("7f21820189")+6] != "7f4e82" {
		t.Fatalf("got %s", got)
	}
	for _, part := range []string{"5f290100420141", "060a04007f00070202020203", want[len(want)-136:], "5f200142", "5f3740", "870101"} {
		if !bytes.Contains([]byte(got), []byte(part)) {
			t.Errorf("%s is not in %s", part, got)
		}
	}
}

// The standard library's generic code handles P-192: the base point is accepted as a
// public key, and a changed point is not.
func TestP192(t *testing.T) {
	c := keytype.P192.Params()
	point := append(append([]byte{4}, c.Gx.Bytes()...), append([]byte{}, c.Gy.FillBytes(make([]byte, 24))...)...)
	key, err := cvc.ParsePoint(keytype.P192, point)
	if err != nil {
		t.Fatal(err)
	}
	back, err := cvc.Point(key)
	if err != nil || !bytes.Equal(back, point) {
		t.Errorf("%x, %v", back, err)
	}
	point[48] ^= 1
	if _, err := cvc.ParsePoint(keytype.P192, point); err == nil {
		t.Error("a point off the curve is accepted")
	}
	curve, err := cvc.ParseRequestedCurve(cvc.RequestCurve(keytype.P192))
	if err != nil || curve != keytype.P192 {
		t.Errorf("%v, %v", curve, err)
	}
}

// Cards keep several certificates in one file, one behind the other. Some were made with a
// holder of 20 characters, and some begin with a request.
func TestSeveralInOneFile(t *testing.T) {
	key, issuer := ecKey(t, elliptic.P256()), ecKey(t, elliptic.P384())
	own := cvc.Template{Authority: "UTISSUER00001", Holder: "UTLONGHOLDER12300001", Public: &key.PublicKey}
	request, err := own.Request(ecSigner(t, key), own.Authority, ecSigner(t, issuer))
	if err != nil {
		t.Fatal(err)
	}
	certificate, err := own.Certificate(ecSigner(t, issuer))
	if err != nil {
		t.Fatal(err)
	}
	for _, first := range [][]byte{request, certificate} {
		read, rest, err := cvc.Parse(append(bytes.Clone(first), certificate...))
		if err != nil || read.Holder != own.Holder || !key.PublicKey.Equal(read.Public) || !bytes.Equal(rest, certificate) {
			t.Errorf("read %+v and %d bytes more, %v", read, len(rest), err)
		}
	}
	if _, err := cvc.ParseRequest(append(request, certificate...)); !errors.Is(err, cvc.ErrMalformed) {
		t.Errorf("a request with something behind it: %v", err)
	}
	own.Holder += "0"
	if _, err := own.Certificate(ecSigner(t, issuer)); !errors.Is(err, cvc.ErrMalformed) {
		t.Errorf("a holder of 21 characters: %v", err)
	}
}

// keyField returns the contents of a certificate whose public key has only these fields.
func keyField(t *testing.T, fields []byte) []byte {
	t.Helper()
	body := cvc.Append(nil, 0x7F4E, cvc.Append(nil, 0x7F49, fields))
	return cvc.Append(nil, 0x7F21, body, cvc.Append(nil, 0x5F37, make([]byte, 64)))
}

// A certificate below a CVCA's leaves out the parameters of its curve, so it does not tell the
// public key. A key on another curve, or of another size, is not supported, and not malformed.
func TestOtherCurves(t *testing.T) {
	oid := cvc.Append(nil, 0x06, unhex(t, "04007F00070202020203"))
	point := cvc.Append(nil, 0x86, make([]byte, 65))
	bare := keyField(t, append(bytes.Clone(oid), point...))
	if c, _, err := cvc.ParseCertificate(bare); err != nil || c.Public != nil || c.Check(c.Public) == nil {
		t.Errorf("without a curve: %+v, %v", c, err)
	}
	if _, err := cvc.ParseRequest(bare); !errors.Is(err, cvc.ErrMalformed) {
		t.Errorf("a request without a curve: %v", err)
	}
	brainpool := cvc.Append(oid, 0x81, unhex(t, "a9fb57dba1eea9bc3e660a909d838d726e3bf623d52620282013481d1f6e5377"))
	rsa768 := cvc.Append(cvc.Append(nil, 0x06, unhex(t, "04007F00070202020102")), 0x81, bytes.Repeat([]byte{0xFF}, 96))
	for name, fields := range map[string][]byte{"brainpoolP256t1": append(brainpool, point...), "RSA-768": cvc.Append(rsa768, 0x82, []byte{1, 0, 1})} {
		if _, _, err := cvc.ParseCertificate(keyField(t, fields)); !errors.Is(err, cvc.ErrUnsupported) || errors.Is(err, cvc.ErrMalformed) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func unhex(t *testing.T, text string) []byte {
	t.Helper()
	b, err := hex.DecodeString(text)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestRefused(t *testing.T) {
	for name, data := range map[string][]byte{
		"nothing":        nil,
		"a bare tag":     {0x67},
		"long tag":       {0x7F, 0x81, 0x82, 0x83, 1, 0},
		"length of four": {0x67, 0x84, 0, 0, 0, 0},
		"cut short":      {0x67, 0x05, 1},
		"no certificate": {0x67, 0x02, 0x42, 0x00},
		"empty":          {0x67, 0x03, 0x7F, 0x21, 0x00},
	} {
		if _, err := cvc.ParseRequest(data); err == nil {
			t.Errorf("%s: taken", name)
		}
	}
	if bits, err := cvc.ParseRequestedRSA(cvc.RequestRSA(2048)); err != nil || bits != 2048 {
		t.Errorf("%d, %v", bits, err)
	}
}

func FuzzParse(f *testing.F) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		f.Fatal(err)
	}
	template := cvc.Template{Authority: "A", Holder: "B", Public: &key.PublicKey}
	request, err := template.Certificate(func(d []byte) ([]byte, error) { return make([]byte, 64), nil })
	if err != nil {
		f.Fatal(err)
	}
	f.Add(request)
	f.Add([]byte{0x67, 0x82, 0, 1, 0})
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := cvc.ParseRequest(data)
		if err == nil {
			_ = c.Check(c.Public)
		}
		sum := sha256.Sum256(data)
		if all, err := cvc.Split(data); err == nil {
			var again []byte
			for _, e := range all {
				again = append(again, e.Whole...)
			}
			if sha256.Sum256(again) != sum {
				t.Fatal("elements are not the data")
			}
		}
	})
}

// Only 65537 is accepted as the exponent, even where 64 bits would overflow to it.
func TestRequestedExponent(t *testing.T) {
	for exponent, good := range map[string]bool{
		"\x01\x00\x01": true, "\x00\x01\x00\x01": true, "\x03": false, "": false,
		"\x01\x00\x00\x00\x00\x00\x01\x00\x01": false,
	} {
		request := cvc.RequestRSA(2048)
		at := bytes.Index(request, []byte("\x82\x03\x01\x00\x01"))
		changed := cvc.Append(bytes.Clone(request[:at]), 0x82, []byte(exponent))
		bits, err := cvc.ParseRequestedRSA(append(changed, request[at+5:]...))
		if (err == nil && bits == 2048) != good {
			t.Errorf("%X: %d bits, %v", exponent, bits, err)
		}
	}
}
