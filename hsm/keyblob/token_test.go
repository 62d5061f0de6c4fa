package keyblob_test

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A key of each type and size is the same after wrap and unwrap, and its blob is always the same.
func TestTokenRoundTrip(t *testing.T) {
	keys := newKeys(t, secret.Random(32))
	for name, key := range everyKey(t) {
		blob, err := keys.WrapForToken(key)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if back, err := keys.Unwrap(blob); err != nil || !same(key, back) {
			t.Errorf("%s: another key came back (%v)", name, err)
		}
		if again, err := keys.WrapForToken(key); err != nil || !bytes.Equal(again, blob) {
			t.Errorf("%s: another blob (%v)", name, err)
		}
		parsed, err := keyblob.ParseTokenBlob(blob)
		if err != nil || parsed.Type != key.Type() || parsed.KCV != keys.KCV() {
			t.Errorf("%s: got %+v, %v", name, parsed, err)
		}
		if card, err := keys.Wrap(key); err != nil || keyblob.IsTokenBlob(card) || !keyblob.IsTokenBlob(blob) {
			t.Errorf("%s: the two kinds of blob are confused (%v)", name, err)
		}
	}
}

// Another program, written from docs/format.md, reads these blobs, and its own
// blobs are read here.
func TestForeignProgramAndTokenBlobs(t *testing.T) {
	dkek := random(32)
	keys := newKeys(t, secret.Take(bytes.Clone(dkek)))
	var requests []request
	var want []keyblob.PrivateKey
	for _, key := range everyKey(t) {
		blob, err := keys.WrapForToken(key)
		if err != nil {
			t.Fatal(err)
		}
		requests = append(requests, request{Op: "read token", DKEK: hex.EncodeToString(dkek), Blob: hex.EncodeToString(blob)})
		want = append(want, key)
	}
	var builds []request
	for i, a := range ask(t, requests) {
		kind, plaintext := int(want[i].Type()), pkcs8(t, want[i])
		if a.Type != kind || a.Numbers["key"] != hex.EncodeToString(plaintext) {
			t.Errorf("type %d, not %d, or another key", a.Type, kind)
		}
		builds = append(builds, request{Op: "build token", DKEK: hex.EncodeToString(dkek), Type: kind, Numbers: a.Numbers})
	}
	for i, a := range ask(t, builds) {
		if a.Blob != requests[i].Blob {
			t.Errorf("type %d: the other program writes different bytes", builds[i].Type)
		}
	}
}

// One flipped bit anywhere is refused, and so is a blob with its end cut off.
func TestDamagedTokenBlobIsRefused(t *testing.T) {
	keys := newKeys(t, secret.Random(32))
	for _, key := range []keyblob.PrivateKey{keyblob.EC{Key: newEC(t, elliptic.P256())}, keyblob.AES{Key: random(32)}} {
		blob, err := keys.WrapForToken(key)
		if err != nil {
			t.Fatal(err)
		}
		for bit := range 8 * len(blob) {
			changed := bytes.Clone(blob)
			changed[bit/8] ^= 1 << (bit % 8)
			_, err := keys.Unwrap(changed)
			if err == nil || errors.Is(err, keyblob.ErrWrongDKEK) != (bit/8 < keyblob.KCVSize) {
				t.Fatalf("%s: bit %d: got %v", key.Type(), bit, err)
			}
		}
		for n := range blob {
			if _, err := keys.Unwrap(blob[:n]); err == nil {
				t.Errorf("%s: cut to %d bytes: accepted", key.Type(), n)
			}
		}
	}
}

// The right DKEK may have wrapped parts that do not belong together.
func TestTokenBlobOfForeignParts(t *testing.T) {
	keys := newKeys(t, fixedDKEK())
	all := everyKey(t)
	ec, other := keyblob.EC{Key: newEC(t, elliptic.P256())}, keyblob.EC{Key: newEC(t, elliptic.P256())}
	for name, test := range map[string]struct {
		blob []byte
		want error
	}{
		"another's public key":  {tokenBlob(t, 12, spki(t, other), pkcs8(t, ec)), keyblob.ErrMalformed},
		"no public key":         {tokenBlob(t, 12, nil, pkcs8(t, ec)), keyblob.ErrMalformed},
		"RSA said to be EC":     {tokenBlob(t, 12, spki(t, ec), pkcs8(t, all["rsa-1024"])), keyblob.ErrMalformed},
		"EC said to be AES":     {tokenBlob(t, 15, nil, pkcs8(t, ec)), keyblob.ErrUnsupported},
		"AES with a public key": {tokenBlob(t, 15, spki(t, ec), random(32)), keyblob.ErrMalformed},
		"AES of 20 bytes":       {tokenBlob(t, 15, nil, random(20)), keyblob.ErrUnsupported},
		"nonsense":              {tokenBlob(t, 12, spki(t, ec), random(138)), keyblob.ErrMalformed},
		"a type of none":        {tokenBlob(t, 6, spki(t, all["rsa-1024"]), pkcs8(t, all["rsa-1024"])), keyblob.ErrUnsupported},
	} {
		if _, err := keys.Unwrap(test.blob); !errors.Is(err, test.want) {
			t.Errorf("%s: got %v, want %v", name, err, test.want)
		}
	}
}

// The key that goes into a token. openssl computed this value once from the definition:
// openssl dgst -sha256 -mac HMAC -macopt key:0123456789abcdef0123456789abcdef
func TestTokenKey(t *testing.T) {
	keys := newKeys(t, fixedDKEK())
	key := keys.TokenKey()
	defer key.Wipe()
	key.With(func(p []byte) {
		if got := hex.EncodeToString(p); got != fixedTokenKey {
			t.Errorf("got %s", got)
		}
	})
	keys.Wipe()
	if n := keys.TokenKey().Len(); n != 0 {
		t.Errorf("%d bytes after Wipe", n)
	}
	if _, err := keys.WrapForToken(keyblob.AES{Key: random(16)}); !errors.Is(err, keyblob.ErrWiped) {
		t.Errorf("wrapped after Wipe: %v", err)
	}
}

// The fuzzer chooses a plaintext, which is wrapped under the right key, with the public
// key that belongs to it if there is one. An accepted key can be wrapped again for both
// kinds of device, and is then the same.
func FuzzTokenPlaintext(f *testing.F) {
	keys := newKeys(f, fixedDKEK())
	for _, key := range []keyblob.PrivateKey{
		keyblob.AES{Key: make([]byte, 16)}, keyblob.EC{Key: newEC(f, elliptic.P224())}, keyblob.RSA{Key: newRSA(f, 1024)}, newEd25519(f),
	} {
		f.Add(byte(key.Type()), pkcs8(f, key))
	}
	f.Add(byte(keyblob.TypeHMAC), make([]byte, 48))
	f.Fuzz(func(t *testing.T, kind byte, plaintext []byte) {
		if len(plaintext) == 0 || len(plaintext) > 2048 {
			return
		}
		var public []byte
		if private, err := x509.ParsePKCS8PrivateKey(plaintext); err == nil {
			if public, err = x509.MarshalPKIXPublicKey(private.(interface{ Public() crypto.PublicKey }).Public()); err != nil {
				return
			}
		}
		key, err := keys.Unwrap(tokenBlob(t, kind, public, plaintext))
		if err != nil {
			return
		}
		for _, wrap := range []func(keyblob.PrivateKey) ([]byte, error){keys.Wrap, keys.WrapForToken} {
			again, err := wrap(key)
			if err != nil {
				t.Fatalf("%s: can be unwrapped but not wrapped: %v", key.Type(), err)
			}
			if back, err := keys.Unwrap(again); err != nil || !same(key, back) {
				t.Fatalf("%s: differs after wrap and unwrap: %v", key.Type(), err)
			}
		}
	})
}

// A blob that is read is written again byte for byte.
func FuzzParseTokenBlob(f *testing.F) {
	keys := newKeys(f, fixedDKEK())
	for _, key := range []keyblob.PrivateKey{
		keyblob.AES{Key: make([]byte, 16)}, keyblob.EC{Key: newEC(f, elliptic.P256())}, keyblob.RSA{Key: newRSA(f, 1024)}, newEd25519(f),
	} {
		blob, err := keys.WrapForToken(key)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(blob)
	}
	f.Fuzz(func(t *testing.T, blob []byte) {
		parsed, err := keyblob.ParseTokenBlob(blob)
		if err != nil {
			return
		}
		if again, err := parsed.Bytes(); err != nil || !bytes.Equal(again, blob) {
			t.Errorf("written differently: %v", err)
		}
	})
}

// tokenBlob builds a blob under the fixed DKEK by hand.
func tokenBlob(t testing.TB, kind byte, public, plaintext []byte) []byte {
	kcv, _, _ := wrapping(t)
	block, err := aes.NewCipher(fromHex(t, fixedTokenKey))
	if err != nil {
		t.Fatal(err)
	}
	padded := append(binary.BigEndian.AppendUint32(fromHex(t, "a65959a6"), uint32(len(plaintext))), plaintext...)
	padded = append(padded, make([]byte, (8-len(plaintext)%8)%8)...)
	blob := binary.BigEndian.AppendUint16(append(kcv, 0x11, kind), uint16(len(public)))
	return append(append(blob, public...), rawWrap(block, padded)...)
}

// rawWrap is the wrap of RFC 3394, for input that begins with its initial value.
func rawWrap(block cipher.Block, padded []byte) []byte {
	if len(padded) == 16 {
		block.Encrypt(padded, padded)
		return padded
	}
	a := binary.BigEndian.Uint64(padded)
	for i := range 6 * (len(padded)/8 - 1) {
		half := padded[8+8*(i%(len(padded)/8-1)):][:8]
		both := append(binary.BigEndian.AppendUint64(nil, a), half...)
		block.Encrypt(both, both)
		a = binary.BigEndian.Uint64(both) ^ uint64(i+1)
		copy(half, both[8:])
	}
	binary.BigEndian.PutUint64(padded, a)
	return padded
}

const fixedTokenKey = "4d092724a415dbe2e2c6da33bb3aa009cbb85bc4c5a0b9953c02ae66df45b838"

// pkcs8 returns what a token wraps of a key.
func pkcs8(t testing.TB, key keyblob.PrivateKey) []byte {
	if k, ok := key.(keyblob.AES); ok {
		return bytes.Clone(k.Key)
	}
	der, err := x509.MarshalPKCS8PrivateKey(privateOf(key))
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func spki(t testing.TB, key keyblob.PrivateKey) []byte {
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func privateOf(key keyblob.PrivateKey) crypto.PrivateKey {
	switch k := key.(type) {
	case keyblob.RSA:
		return k.Key
	case keyblob.EC:
		return k.Key
	case keyblob.Ed25519:
		return k.Key
	}
	return nil
}

func newEd25519(t testing.TB) keyblob.Ed25519 {
	_, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return keyblob.Ed25519{Key: private}
}
