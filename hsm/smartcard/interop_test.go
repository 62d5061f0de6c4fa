package smartcard_test

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// A key that was made elsewhere and wrapped under the same DKEK keeps its type and public half
// when it is imported and exported. That includes RSA keys with unusual exponents, which only
// their use reveals.
func TestKeysOfOthers(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	keys := keysOf(t)
	slot := hsm.Slot(0)
	check := func(wrapped keyblob.PrivateKey, want hsm.KeyType) {
		t.Helper()
		slot++
		blob, err := keys.Wrap(wrapped)
		must(t, err)
		sent := card.counter(t, insUnwrap, smartcard.DefaultBuffer)
		object, err := device.Unwrap(t.Context(), slot, blob, hsm.Attributes{Label: "from outside"})
		must(t, err)
		if object.Type != want || wrapped.Public() != nil && !keytype.PublicKeysEqual(object.Public, wrapped.Public()) || *sent != 1 {
			t.Errorf("%s came in as %s", want, object.Type)
		}
		if _, err := device.Unwrap(t.Context(), slot, blob, hsm.Attributes{}); *sent != 1 {
			t.Errorf("a blob was sent to a used slot (%v)", err)
		}
		back, err := device.Wrap(t.Context(), slot, "")
		must(t, err)
		out, err := keys.Unwrap(back)
		must(t, err)
		if wrapped.Public() != nil && !keytype.PublicKeysEqual(out.Public(), wrapped.Public()) {
			t.Errorf("%s goes out as another key", want)
		}
	}
	for name, curve := range map[hsm.KeyType]elliptic.Curve{
		hsm.ECDSAP224: elliptic.P224(), hsm.ECDSAP256: elliptic.P256(), hsm.ECDSAP384: elliptic.P384(), hsm.ECDSAP521: elliptic.P521(),
	} {
		for range 4 {
			key, err := ecdsa.GenerateKey(curve, rand.Reader)
			must(t, err)
			check(keyblob.EC{Key: key}, name)
		}
	}
	key, err := rsa.GenerateKey(rand.Reader, 1024)
	must(t, err)
	check(keyblob.RSA{Key: key}, hsm.RSA1024)
	check(keyblob.RSA{Key: withExponent(t, key, 257)}, hsm.RSA1024)
	check(keyblob.AES{Key: make([]byte, 16)}, hsm.AES128)
	check(keyblob.AES{Key: make([]byte, 32)}, hsm.AES256)
	check(keyblob.AES{Key: make([]byte, 24)}, hsm.AES256) // without a type from the host

	wrong, err := keys.Wrap(keyblob.Ed25519{Key: make([]byte, 64)})
	if err == nil {
		_, err = device.Unwrap(t.Context(), 100, wrong, hsm.Attributes{})
		wants(t, err, hsm.ErrUnsupported)
	}
}

// A blob of a PKCS#11 token is never sent to a card, not even under the right DKEK.
func TestBlobOfAToken(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	token, err := keysOf(t).WrapForToken(keyblob.AES{Key: make([]byte, 32)})
	must(t, err)
	yubihsm, err := keyblob.YubiHSMBlob{KCV: keysOf(t).KCV(), Type: keyblob.TypeAES, Size: 32, Wrapped: make([]byte, 100)}.Bytes()
	must(t, err)
	card.before = func(command []byte) ([]byte, error) {
		if command[1] == 0x74 { // unwrap
			t.Errorf("the card was sent %X", command)
		}
		return nil, nil
	}
	for _, blob := range [][]byte{token, yubihsm} {
		_, err = device.Unwrap(t.Context(), 1, blob, hsm.Attributes{Type: hsm.AES256})
		wants(t, err, hsm.ErrUnsupported)
	}
}

// withExponent returns the key with another public exponent, if that exponent is possible.
func withExponent(t *testing.T, key *rsa.PrivateKey, e int) *rsa.PrivateKey {
	t.Helper()
	one := big.NewInt(1)
	p1, q1 := new(big.Int).Sub(key.Primes[0], one), new(big.Int).Sub(key.Primes[1], one)
	d := new(big.Int).ModInverse(big.NewInt(int64(e)), new(big.Int).Mul(p1, q1))
	if d == nil {
		return key
	}
	other := &rsa.PrivateKey{PublicKey: rsa.PublicKey{N: key.N, E: e}, D: d, Primes: key.Primes}
	other.Precompute()
	return other
}

// AES-CMAC in the card gives the same results as in software.
func TestAES(t *testing.T) {
	device := ready(t, newCard(t), smartcard.Options{})
	blob, err := keysOf(t).Wrap(keyblob.AES{Key: bytes.Repeat([]byte{7}, 32)})
	must(t, err)
	_, err = device.Unwrap(t.Context(), 1, blob, hsm.Attributes{})
	must(t, err)
	block, err := aes.NewCipher(bytes.Repeat([]byte{7}, 32))
	must(t, err)
	for _, size := range []int{0, 1, 16, 17, 1024} {
		message := make([]byte, size)
		mac, err := device.CMAC(t.Context(), 1, message)
		must(t, err)
		if want := keyblob.CMAC(block, message); !bytes.Equal(mac, want[:]) {
			t.Errorf("CMAC of %d bytes is %x, want %x", size, mac, want)
		}
	}
}

// Keys of other programs may have no description, a certificate instead of a request, or an
// unknown type. They are listed, and not mistaken for keys of this host.
func TestStrangersAreListed(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	for slot := hsm.Slot(1); slot <= 4; slot++ {
		_, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{Label: "ours", Tag: []byte{byte(slot)}})
		must(t, err)
	}
	remove := func(id int) { card.remove(t, id) }
	write := func(id int, content []byte) { card.write(t, id, content) }
	remove(0xC401) // no description
	remove(0xCE02) // a certificate
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	certificate, err := x509.CreateCertificate(rand.Reader,
		&x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "x"}, NotAfter: time.Unix(1<<33, 0)},
		&x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "x"}}, &private.PublicKey, private)
	must(t, err)
	write(0xCE02, certificate)
	remove(0xC403) // nothing at all
	remove(0xCE03)
	objects, err := device.List(t.Context())
	must(t, err)
	if len(objects) != 4 {
		t.Fatalf("%d objects", len(objects))
	}
	if o := objects[0]; o.Type != hsm.ECDSAP256 || o.Label != "" || o.Tag != nil {
		t.Errorf("without description: %+v", o)
	}
	if o := objects[1]; !keytype.PublicKeysEqual(o.Public, &private.PublicKey) || o.Label != "ours" {
		t.Errorf("with a certificate: %+v", o)
	}
	if o := objects[2]; o.Type != "" || o.Public != nil {
		t.Errorf("without anything: %+v", o)
	}
	if o := objects[3]; o.Label != "ours" || !bytes.Equal(o.Tag, []byte{4}) {
		t.Errorf("ours: %+v", o)
	}
	wants(t, sign(t, device, 3), hsm.ErrBadInput)
}

// A key of another program may have a certificate and those of its issuers in one file. A card
// certificate leaves out the curve, so the public half is computed. A key on a curve that is not
// supported has no type, although its description has the size of P-256.
func TestCertificatesOfStrangers(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	made := map[hsm.Slot]hsm.Object{}
	for slot := hsm.Slot(1); slot <= 4; slot++ {
		var err error
		made[slot], err = device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{Label: "a key"})
		must(t, err)
	}
	issuer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	issue := func(public crypto.PublicKey) []byte {
		certificate, err := cvc.Template{Authority: "UTCA00001", Holder: "UTKEY00001", Public: public}.Certificate(func(digest []byte) ([]byte, error) {
			der, err := ecdsa.SignASN1(rand.Reader, issuer, digest)
			if err != nil {
				return nil, err
			}
			return cvc.Plain(issuer.Curve, der)
		})
		must(t, err)
		return certificate
	}
	oid, point := []byte("\x06\x0A\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03"), cvc.Append(nil, 0x86, make([]byte, 65))
	bare := func(fields []byte) []byte {
		return cvc.Append(nil, 0x7F21, cvc.Append(nil, 0x7F4E, cvc.Append(nil, 0x7F49, fields)), cvc.Append(nil, 0x5F37, make([]byte, 64)))
	}
	request := card.Card.Transmit([]byte{0, 0xB1, 0xCE, 1, 0, 0, 4, 0x54, 2, 0, 0, 0, 0})
	for id, content := range map[int][]byte{
		0xCE01: append(request[:len(request)-2], issue(&issuer.PublicKey)...),
		0xCE02: append(issue(made[2].Public), issue(&issuer.PublicKey)...),
		0xCE03: append(bare(append(bytes.Clone(oid), point...)), issue(&issuer.PublicKey)...),
		0xCE04: bare(append(cvc.Append(bytes.Clone(oid), 0x81, bytes.Repeat([]byte{0xA9}, 32)), point...)),
	} {
		card.remove(t, id)
		card.write(t, id, content)
	}
	list, err := device.List(t.Context())
	must(t, err)
	peeked, err := device.Peek(t.Context())
	must(t, err)
	for i, o := range list {
		if want := made[o.Slot]; o.Slot != 4 && (!keytype.PublicKeysEqual(o.Public, want.Public) || o.Type != hsm.ECDSAP256) {
			t.Errorf("%+v, want %+v", o, want)
		} else if o.Slot == 4 && (o.Public != nil || o.Type != "" || peeked[i].Type != "" || o.Label != "a key") {
			t.Errorf("on another curve: %+v and %+v", o, peeked[i])
		}
	}
	if len(list) != 4 {
		t.Errorf("%d keys", len(list))
	}
}

// If a key pair of another program has no public half, the driver computes it but writes
// nothing, since the description (CKA_ID) belongs to that program.
func TestStrangersFilesAreNotWritten(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	for slot := hsm.Slot(1); slot <= 3; slot++ {
		_, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{Label: "a key"})
		must(t, err)
	}
	objects, err := device.List(t.Context())
	must(t, err)
	// CKA_ID 0x99, label "a key", with the size and without.
	sized := []byte("\xA0\x29\x30\x0E\x0C\x05a key\x03\x02\x06\xC0\x04\x01\x01\x30\x0B\x04\x01\x99\x03\x03\x07\x30\x80\x02\x01\x01" +
		"\xA1\x0A\x30\x08\x30\x02\x04\x00\x02\x02\x01\x00")
	bare := []byte("\xA0\x25\x30\x0E\x0C\x05a key\x03\x02\x06\xC0\x04\x01\x01\x30\x0B\x04\x01\x99\x03\x03\x07\x30\x80\x02\x01\x02" +
		"\xA1\x06\x30\x04\x30\x02\x04\x00")
	card.write(t, 0xC401, sized)
	card.remove(t, 0xCE01)
	card.write(t, 0xC402, bare)
	card.remove(t, 0xCE02)
	card.write(t, 0xCE03, []byte{0x67, 0x82, 1, 0, 0x7F}) // truncated, while the description is complete
	writes := card.counter(t, insWrite, smartcard.DefaultBuffer)
	again, err := device.List(t.Context())
	must(t, err)
	for i, o := range again {
		if !keytype.PublicKeysEqual(o.Public, objects[i].Public) || o.Label != "a key" || o.Type != hsm.ECDSAP256 {
			t.Errorf("%+v", o)
		}
	}
	if *writes != 0 || len(again) != 3 {
		t.Errorf("%d keys, %d writes", len(again), *writes)
	}
	must(t, sign(t, device, 1))
}

// A request in a key's file is trusted only if it is signed by the key in it.
func TestForgedRequest(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	object, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	read := card.Card.Transmit([]byte{0, 0xB1, 0xCE, 1, 0, 0, 4, 0x54, 2, 0, 0, 0, 0})
	request := read[:len(read)-2]
	point, err := object.Public.(*ecdsa.PublicKey).Bytes()
	must(t, err)
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	other, err := private.PublicKey.Bytes()
	must(t, err)
	card.write(t, 0xCE01, bytes.Replace(request, point, other, 1))
	again := open(t, card, smartcard.Options{})
	must(t, again.Login(t.Context(), text(pin)))
	list, err := again.List(t.Context())
	must(t, err)
	if len(list) != 1 || list[0].Public != nil {
		t.Errorf("%+v", list)
	}
}

// The driver does not rely on the checks of a card, which may be lenient.
func TestLenientCard(t *testing.T) {
	card := newCard(t)
	device := open(t, card, smartcard.Options{})
	must(t, device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Login(t.Context(), text(pin)))
	generated := card.counter(t, insGenerate, smartcard.DefaultBuffer)
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrSharesMissing)
	if *generated != 0 {
		t.Error("a key was asked for while shares are missing")
	}
	// A card that another program has initialised without shares.
	card.other(t, selectIt())
	card.other(t, fmt.Appendf([]byte{0x80, 0x50, 0, 0, 0x16, 0x80, 2, 0, 1, 0x81, 6}, "%s\x82\x08%s", pin, "57621880"))
	device = open(t, card, smartcard.Options{})
	must(t, device.Login(t.Context(), text(pin)))
	info, err := device.Info(t.Context())
	if err != nil || info.State != hsm.NoBackup {
		t.Errorf("%+v, %v", info, err)
	}
	_, err = device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrNoBackup)
	_, err = device.ImportShare(t.Context(), dkek())
	wants(t, err, hsm.ErrNoBackup)

	// Its answer, 6D00, does not make the driver select the application again.
	selected := card.counter(t, insSelect, smartcard.DefaultBuffer)
	_, err = device.DKEK(t.Context())
	must(t, err)
	if *selected != 0 {
		t.Errorf("selected %d times", *selected)
	}
}

// A card with shares is not mistaken for one without backups while another application is
// selected.
func TestDeselectedCardHasItsBackups(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	card.Reset() // until it is selected, it answers 6D00 to everything
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	card.Reset()
	if status, err := device.DKEK(t.Context()); err != nil || status.Shares != 1 || status.KCV == (hsm.KCV{}) {
		t.Errorf("%+v, %v", status, err)
	}
}

func TestOpenRefuses(t *testing.T) {
	card := newCard(t)
	for name, options := range map[string]smartcard.Options{
		"Ed25519": {Types: []hsm.KeyType{hsm.Ed25519}}, "a small buffer": {Buffer: 100}, "a large buffer": {Buffer: 1 << 20},
	} {
		if _, err := smartcard.Open(t.Context(), card, options); err == nil {
			t.Errorf("%s: taken", name)
		}
	}
	card.before = func([]byte) ([]byte, error) { return []byte{0x6A, 0x82}, nil }
	_, err := smartcard.Open(t.Context(), card, smartcard.Options{})
	wants(t, err, hsm.ErrUnsupported)
}

var _ smartcard.Card = (*emulated)(nil)
