package keyfile_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
)

func must[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

var dkek = bytes.Repeat([]byte{0x42}, 32)

// wrap makes a blob as a device does.
func wrap(t testing.TB, key keyblob.PrivateKey) []byte {
	t.Helper()
	secret := hsm.NewSecret(bytes.Clone(dkek))
	defer secret.Wipe()
	return must(keyblob.Wrap(secret, key))(t)
}

// pair is a key with its blob, and its signer.
type pair struct {
	key  keyfile.Key
	sign keyfile.Signer
}

func pairs(t testing.TB) map[hsm.KeyType]pair {
	t.Helper()
	all := map[hsm.KeyType]pair{}
	for keyType, curve := range map[hsm.KeyType]elliptic.Curve{
		hsm.ECDSAP224: elliptic.P224(), hsm.ECDSAP256: elliptic.P256(), hsm.ECDSAP384: elliptic.P384(), hsm.ECDSAP521: elliptic.P521(),
	} {
		private := must(ecdsa.GenerateKey(curve, rand.Reader))(t)
		all[keyType] = pair{
			keyfile.Key{Blob: wrap(t, keyblob.EC{Key: private}), Type: keyType, Public: &private.PublicKey, Label: "app/one@1"},
			func(digest []byte) ([]byte, error) { return ecdsa.SignASN1(rand.Reader, private, digest) },
		}
	}
	for _, keyType := range []hsm.KeyType{hsm.RSA1024, hsm.RSA2048} {
		private := must(rsa.GenerateKey(rand.Reader, keyType.Bits()))(t)
		all[keyType] = pair{
			keyfile.Key{Blob: wrap(t, keyblob.RSA{Key: private}), Type: keyType, Public: &private.PublicKey, Label: "rsa"},
			func(digest []byte) ([]byte, error) {
				return rsa.SignPKCS1v15(rand.Reader, private, crypto.SHA256, digest)
			},
		}
	}
	for _, keyType := range []hsm.KeyType{hsm.AES128, hsm.AES192, hsm.AES256} {
		all[keyType] = pair{key: keyfile.Key{Blob: wrap(t, keyblob.AES{Key: make([]byte, keyType.Bits()/8)}), Type: keyType}}
	}
	return all
}

func kcv() hsm.KCV {
	sum := sha256.Sum256(dkek)
	return hsm.KCV(sum[:8])
}

// A file that Write wrote is read back. So are its bare blob and the file without its
// certificate, with the fields that each of them has.
func TestWhatIsWrittenIsRead(t *testing.T) {
	for keyType, p := range pairs(t) {
		content := must(keyfile.Write(p.key, p.sign))(t)
		got := must(keyfile.Read(content))(t)
		if !bytes.Equal(got.Blob, p.key.Blob) || got.KCV != kcv() || got.Type != keyType || got.Family != keyType.Family() ||
			got.Label != p.key.Label || !same(got.Public, p.key.Public) {
			t.Errorf("%s: read %+v", keyType, got)
		}
		file := must(keyblob.ParseFile(content))(t)
		file.Certificate = nil
		if got := must(keyfile.Read(must(file.Bytes())(t)))(t); got.Type != keyType || got.Public != nil {
			t.Errorf("%s without a certificate: %+v", keyType, got)
		}
		bare := must(keyfile.Read(p.key.Blob))(t)
		if tells := keyType == hsm.AES128; (bare.Type == keyType) != tells || bare.Family != keyType.Family() || bare.KCV != kcv() {
			t.Errorf("%s as a bare blob: %+v", keyType, bare)
		}
	}
}

func same(a, b crypto.PublicKey) bool {
	if a == nil || b == nil {
		return a == b
	}
	return a.(interface{ Equal(crypto.PublicKey) bool }).Equal(b)
}

func TestEd25519IsOurs(t *testing.T) {
	_, private, _ := ed25519.GenerateKey(rand.Reader)
	blob := wrap(t, keyblob.Ed25519{Key: private})
	if got := must(keyfile.Read(blob))(t); got.Type != hsm.Ed25519 {
		t.Errorf("%+v", got)
	}
	if _, err := keyfile.Write(keyfile.Key{Blob: blob, Type: hsm.Ed25519}, nil); !errors.Is(err, keyfile.ErrUnsupported) {
		t.Errorf("Write accepts a key that no card has: %v", err)
	}
}

// A PKCS#11 token's blob shows everything about its key.
func TestBlobsOfTokens(t *testing.T) {
	secret := hsm.NewSecret(bytes.Clone(dkek))
	keys := must(keyblob.NewKeys(secret))(t)
	ec := must(ecdsa.GenerateKey(elliptic.P384(), rand.Reader))(t)
	_, ed, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for keyType, private := range map[hsm.KeyType]keyblob.PrivateKey{
		hsm.ECDSAP384: keyblob.EC{Key: ec}, hsm.Ed25519: keyblob.Ed25519{Key: ed},
		hsm.RSA1024: keyblob.RSA{Key: must(rsa.GenerateKey(rand.Reader, 1024))(t)},
		hsm.AES128:  keyblob.AES{Key: make([]byte, 16)}, hsm.AES192: keyblob.AES{Key: make([]byte, 24)}, hsm.AES256: keyblob.AES{Key: make([]byte, 32)},
	} {
		blob := must(keys.WrapForToken(private))(t)
		key, err := keyfile.Read(blob)
		if err != nil || key.Kind != hsm.BlobPKCS11 || key.Type != keyType || key.Family != keyType.Family() || key.KCV != hsm.KCV(keys.KCV()) ||
			!bytes.Equal(key.Blob, blob) {
			t.Errorf("%s: got %+v, %v", keyType, key, err)
		} else if public, ok := key.Public.(interface{ Equal(crypto.PublicKey) bool }); ok == keyType.Symmetric() || ok && !public.Equal(private.Public()) {
			t.Errorf("%s: the public key is %v", keyType, key.Public)
		}
		if _, err := keyfile.Read(blob[:len(blob)-1]); !errors.Is(err, keyfile.ErrMalformed) {
			t.Errorf("%s, cut short: %v", keyType, err)
		}
	}
}

// So does a YubiHSM's blob.
func TestBlobsOfYubiHSMs(t *testing.T) {
	ec := must(ecdsa.GenerateKey(elliptic.P384(), rand.Reader))(t)
	for keyType, b := range map[hsm.KeyType]keyblob.YubiHSMBlob{
		hsm.ECDSAP384: {Type: keyblob.TypeEC, Public: &ec.PublicKey},
		hsm.RSA2048:   {Type: keyblob.TypeRSA, Public: must(rsa.GenerateKey(rand.Reader, 2048))(t).Public()},
		hsm.AES192:    {Type: keyblob.TypeAES, Size: 24},
	} {
		b.KCV, b.Wrapped = [8]byte{1}, make([]byte, 100)
		blob := must(b.Bytes())(t)
		key, err := keyfile.Read(blob)
		if err != nil || key.Kind != hsm.BlobYubiHSM || key.Type != keyType || key.Family != keyType.Family() || key.KCV != b.KCV ||
			!bytes.Equal(key.Blob, blob) {
			t.Errorf("%s: got %+v, %v", keyType, key, err)
		} else if keyType != hsm.AES192 && !same(key.Public, b.Public) {
			t.Errorf("%s: the public key is %v", keyType, key.Public)
		}
		if _, err := keyfile.Read(blob[:40]); !errors.Is(err, keyfile.ErrMalformed) {
			t.Errorf("%s, cut short: %v", keyType, err)
		}
	}
}

// An X.509 certificate is accepted instead of the request: a certified card has one.
func TestACertificate(t *testing.T) {
	private := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "x"}}
	der := must(x509.CreateCertificate(rand.Reader, template, template, &private.PublicKey, private))(t)
	p := pair{key: keyfile.Key{Blob: wrap(t, keyblob.EC{Key: private}), Type: hsm.ECDSAP256, Public: &private.PublicKey}}
	p.sign = func(digest []byte) ([]byte, error) { return ecdsa.SignASN1(rand.Reader, private, digest) }
	file := must(keyblob.ParseFile(must(keyfile.Write(p.key, p.sign))(t)))(t)
	file.Certificate = der
	if got := must(keyfile.Read(must(file.Bytes())(t)))(t); !same(got.Public, p.key.Public) {
		t.Errorf("%+v", got)
	}
}

// Parts that contradict each other or have no content are refused.
func TestReadRefuses(t *testing.T) {
	all := pairs(t)
	parts := map[hsm.KeyType]*keyblob.File{}
	for keyType, p := range all {
		parts[keyType] = must(keyblob.ParseFile(must(keyfile.Write(p.key, p.sign))(t)))(t)
	}
	mix := func(blob, description, certificate hsm.KeyType) []byte {
		f := keyblob.File{Blob: parts[blob].Blob, Description: parts[description].Description, Certificate: parts[certificate].Certificate}
		return must(f.Bytes())(t)
	}
	other := bytes.Clone(all[hsm.AES128].key.Blob)
	other[8] = 99
	brainpool := must((&keyblob.File{Blob: all[hsm.ECDSAP256].key.Blob, Certificate: []byte{0x67, 0}}).Bytes())(t)
	for name, test := range map[string]struct {
		data []byte
		want error
	}{
		"nothing":                        {nil, keyfile.ErrMalformed},
		"text":                           {[]byte("-----BEGIN PRIVATE KEY-----"), keyfile.ErrMalformed},
		"too large":                      {make([]byte, keyblob.MaxFile+1), keyfile.ErrMalformed},
		"unknown type of blob":           {other, keyfile.ErrUnsupported},
		"description of another family":  {mix(hsm.ECDSAP256, hsm.RSA2048, hsm.AES128), keyfile.ErrMalformed},
		"certificate of another family":  {mix(hsm.ECDSAP256, hsm.ECDSAP256, hsm.RSA2048), keyfile.ErrMalformed},
		"certificate of another size":    {mix(hsm.ECDSAP256, hsm.ECDSAP256, hsm.ECDSAP384), keyfile.ErrMalformed},
		"AES-128 described as AES-256":   {mix(hsm.AES128, hsm.AES256, hsm.AES128), keyfile.ErrMalformed},
		"AES-256 described as AES-128":   {mix(hsm.AES256, hsm.AES128, hsm.AES128), keyfile.ErrMalformed},
		"certificate request of nothing": {brainpool, keyfile.ErrMalformed},
		"description that is an empty tag": {
			must((&keyblob.File{Blob: all[hsm.AES128].key.Blob, Description: []byte{0xA8, 0}}).Bytes())(t), keyfile.ErrMalformed,
		},
	} {
		if got, err := keyfile.Read(test.data); !errors.Is(err, test.want) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}

// foreignCurve returns a certificate with this public key, whose curve Go does not have. The fields
// are those of an X.509 certificate, with nothing that has a meaning.
func foreignCurve(t *testing.T, curve asn1.ObjectIdentifier) []byte {
	t.Helper()
	algorithm := func(of, parameter asn1.ObjectIdentifier) pkix.AlgorithmIdentifier {
		return pkix.AlgorithmIdentifier{Algorithm: of, Parameters: asn1.RawValue{FullBytes: must(asn1.Marshal(parameter))(t)}}
	}
	type publicKey struct {
		Algorithm pkix.AlgorithmIdentifier
		Point     asn1.BitString
	}
	type body struct {
		Version   int `asn1:"explicit,tag:0"`
		Serial    int
		Algorithm pkix.AlgorithmIdentifier
		Issuer    pkix.RDNSequence
		Validity  struct{ From, To time.Time }
		Subject   pkix.RDNSequence
		Public    publicKey
	}
	ecdsaWithSHA256 := pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{1, 2, 840, 10045, 4, 3, 2}}
	point := asn1.BitString{Bytes: append([]byte{4}, make([]byte, 64)...), BitLength: 65 * 8}
	b := body{Version: 2, Serial: 1, Algorithm: ecdsaWithSHA256, Public: publicKey{algorithm(asn1.ObjectIdentifier{1, 2, 840, 10045, 2, 1}, curve), point}}
	b.Validity.From, b.Validity.To = time.Unix(0, 0), time.Unix(1e9, 0)
	return must(asn1.Marshal(struct {
		Body      body
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}{b, ecdsaWithSHA256, asn1.BitString{Bytes: make([]byte, 64), BitLength: 64 * 8}}))(t)
}

// Cards have keys on curves that are not supported here. The error says so, and does not call the
// file malformed.
func TestOtherCurvesAreNotSupported(t *testing.T) {
	p := pairs(t)[hsm.ECDSAP256]
	file := must(keyblob.ParseFile(must(keyfile.Write(p.key, p.sign))(t)))(t)
	for name, field := range map[string]string{
		"brainpoolP256t1": "a9fb57dba1eea9bc3e660a909d838d726e3bf623d52620282013481d1f6e5377",
		"secp192k1":       "fffffffffffffffffffffffffffffffffffffffeffffee37",
	} {
		prime := cvc.Append(cvc.Append(nil, 0x06, unhex(t, "04007F00070202020203")), 0x81, unhex(t, field))
		key := cvc.Append(prime, 0x86, append([]byte{4}, make([]byte, 64)...))
		certificate := cvc.Append(nil, 0x7F21, cvc.Append(nil, 0x7F4E, cvc.Append(nil, 0x7F49, key)), cvc.Append(nil, 0x5F37, make([]byte, 64)))
		file.Certificate = cvc.Append(nil, 0x67, certificate, cvc.Append(nil, 0x42, []byte("A")), cvc.Append(nil, 0x5F37, make([]byte, 64)))
		if _, err := keyfile.Read(must(file.Bytes())(t)); !errors.Is(err, keyfile.ErrUnsupported) || errors.Is(err, keyfile.ErrMalformed) {
			t.Errorf("a request of %s: %v", name, err)
		}
	}
	for name, curve := range map[string]asn1.ObjectIdentifier{
		"brainpoolP256t1": {1, 3, 36, 3, 3, 2, 8, 1, 1, 8}, "secp192k1": {1, 3, 132, 0, 31},
	} {
		file.Certificate = foreignCurve(t, curve)
		if _, err := keyfile.Read(must(file.Bytes())(t)); !errors.Is(err, keyfile.ErrUnsupported) || errors.Is(err, keyfile.ErrMalformed) {
			t.Errorf("a certificate of %s: %v", name, err)
		}
	}
}

// The vendor's scripts write the certificates of a key and of its issuers, of which only a root's
// names its curve.
func TestCertificatesOfIssuers(t *testing.T) {
	p := pairs(t)[hsm.ECDSAP384]
	file := must(keyblob.ParseFile(must(keyfile.Write(p.key, p.sign))(t)))(t)
	issuer := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	sign := func(digest []byte) ([]byte, error) {
		return cvc.Plain(issuer.Curve, must(ecdsa.SignASN1(rand.Reader, issuer, digest))(t))
	}
	file.Certificate = must(cvc.Template{Authority: "UTCA00001", Holder: "UTKEY00001", Public: p.key.Public}.Certificate(sign))(t)
	file.Issuers = must(cvc.Template{Authority: "UTCA00001", Holder: "UTCA00001", Public: &issuer.PublicKey}.Certificate(sign))(t)
	if got := must(keyfile.Read(must(file.Bytes())(t)))(t); !same(got.Public, p.key.Public) || got.Type != hsm.ECDSAP384 {
		t.Errorf("%+v", got)
	}
	body := cvc.Append(nil, 0x7F49, cvc.Append(cvc.Append(nil, 0x06, unhex(t, "04007F00070202020203")), 0x86, make([]byte, 97)))
	file.Certificate = cvc.Append(nil, 0x7F21, cvc.Append(nil, 0x7F4E, body), cvc.Append(nil, 0x5F37, make([]byte, 64)))
	if got := must(keyfile.Read(must(file.Bytes())(t)))(t); got.Public != nil || got.Type != hsm.ECDSAP384 {
		t.Errorf("without a curve: %+v", got)
	}
}

func unhex(t *testing.T, text string) []byte { t.Helper(); return must(hex.DecodeString(text))(t) }

// Write refuses if the signer fails, or signs with another key.
func TestWriteRefuses(t *testing.T) {
	all := pairs(t)
	wrong := all[hsm.ECDSAP256].key
	wrong.Public = all[hsm.ECDSAP384].key.Public
	if _, err := keyfile.Write(wrong, all[hsm.ECDSAP256].sign); err == nil {
		t.Error("written for another key")
	}
	broken := errors.New("broken")
	if _, err := keyfile.Write(all[hsm.RSA2048].key, func([]byte) ([]byte, error) { return nil, broken }); !errors.Is(err, broken) {
		t.Errorf("got %v", err)
	}
}

// A label may contain anything. Characters that a terminal would act on are removed.
func TestLabelsAreCleaned(t *testing.T) {
	k := pairs(t)[hsm.AES256].key
	for given, want := range map[string]string{
		"plain": "plain", "a\x1b[2Jb\n": "a[2Jb", "\xff\xfe": "", strings.Repeat("x", keyfile.MaxLabel+1): "", "ä": "ä",
	} {
		k.Label = given
		if got := must(keyfile.Read(must(keyfile.Write(k, nil))(t)))(t); got.Label != want {
			t.Errorf("%q became %q", given, got.Label)
		}
	}
}

// With any input, Read neither panics nor contradicts itself.
func FuzzRead(f *testing.F) {
	for _, p := range pairs(f) {
		content := must(keyfile.Write(p.key, p.sign))(f)
		f.Add(content)
		f.Add(p.key.Blob)
	}
	theirs := must(filepath.Glob("testdata/*.key"))(f)
	for _, name := range theirs {
		f.Add(must(os.ReadFile(name))(f))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		k, err := keyfile.Read(data)
		if err != nil {
			if !errors.Is(err, keyfile.ErrMalformed) && !errors.Is(err, keyfile.ErrUnsupported) {
				t.Fatalf("untyped: %v", err)
			}
			return
		}
		if k.Family == "" || k.Type != "" && k.Type.Family() != k.Family || len(k.Blob) == 0 || len(k.Label) > keyfile.MaxLabel {
			t.Fatalf("%+v", k)
		}
		if _, err := cvc.Split(data); err != nil && k.Public != nil {
			t.Fatalf("a public key of %x", data)
		}
	})
}

// sc-hsm-tool 0.23 wrapped these files in an emulated card with this DKEK:
// TestKeyFilesOfSCHSMTool of hsm/smartcard made them. Each holds the key that it names.
func TestFilesOfTheTool(t *testing.T) {
	sum := sha256.Sum256([]byte("the DKEK of tests"))
	secret := hsm.NewSecret(sum[:])
	defer secret.Wipe()
	for keyType, label := range map[hsm.KeyType]string{
		hsm.RSA2048: "their rsa", hsm.ECDSAP384: "their ec", hsm.ECDSAP256: "again 2", hsm.AES256: "key aes-256",
	} {
		content := must(os.ReadFile("testdata/" + string(keyType) + ".key"))(t)
		key := must(keyfile.Read(content))(t)
		inside := must(keyblob.Unwrap(secret, key.Blob))(t)
		defer inside.Wipe()
		if key.Type != keyType || key.Label != label || (key.Public == nil) != keyType.Symmetric() {
			t.Errorf("%s: %+v", keyType, key)
		}
		switch inside := inside.(type) {
		case keyblob.EC:
			if !same(key.Public, &inside.Key.PublicKey) {
				t.Errorf("%s: another key", keyType)
			}
		case keyblob.RSA:
			if !same(key.Public, &inside.Key.PublicKey) {
				t.Errorf("%s: another key", keyType)
			}
		}
	}
}
