package keyblob_test

import (
	"bytes"
	"crypto/elliptic"
	"encoding/hex"
	"errors"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// yubihsmBlobs returns a valid blob of each type, with fields that a seed chooses.
func yubihsmBlobs(t testing.TB, random *rand.Rand) []keyblob.YubiHSMBlob {
	t.Helper()
	blobs := []keyblob.YubiHSMBlob{
		{Type: keyblob.TypeEC, Public: newEC(t, elliptic.P256()).Public()},
		{Type: keyblob.TypeEC, Public: newEC(t, elliptic.P521()).Public()},
		{Type: keyblob.TypeRSA, Public: newRSA(t, 1024).Public()},
		{Type: keyblob.TypeAES, Size: 16}, {Type: keyblob.TypeAES, Size: 24}, {Type: keyblob.TypeAES, Size: 32},
	}
	fill := func(b []byte) {
		for i := range b {
			b[i] = byte(random.Uint32())
		}
	}
	for i := range blobs {
		b := &blobs[i]
		b.Number, b.Wrapped = uint16(random.Uint32()), make([]byte, 30+random.IntN(2000))
		fill(b.KCV[:])
		fill(b.Wrapped)
		if b.Type == keyblob.TypeAES {
			fill(b.Check[:])
		}
	}
	return blobs
}

// A blob is read as it was written. Cut within its fields it is refused, and any change that is
// accepted is written again byte for byte.
func TestYubiHSMBlobs(t *testing.T) {
	seed := rand.Uint64()
	random := rand.New(rand.NewPCG(seed, 0))
	for _, b := range yubihsmBlobs(t, random) {
		blob, err := b.Bytes()
		if err != nil {
			t.Fatalf("seed %d: %s: %v", seed, b.Type, err)
		}
		if keyblob.IsTokenBlob(blob) || !keyblob.IsYubiHSMBlob(blob) {
			t.Errorf("seed %d: the kinds of blob are confused", seed)
		}
		if back, err := keyblob.ParseYubiHSMBlob(blob); err != nil || !reflect.DeepEqual(back, b) {
			t.Errorf("seed %d: %+v was read as %+v, %v", seed, b, back, err)
		}
		for n := range len(blob) - len(b.Wrapped) + 30 {
			if _, err := keyblob.ParseYubiHSMBlob(blob[:n]); !errors.Is(err, keyblob.ErrMalformed) {
				t.Errorf("seed %d: %s: cut to %d bytes: %v", seed, b.Type, n, err)
			}
		}
		for range 200 {
			changed := bytes.Clone(blob)
			changed[random.IntN(len(blob)-len(b.Wrapped))] ^= 1 << random.IntN(8)
			sameAgain(t, changed)
		}
	}
}

// Fields that do not belong together are not written.
func TestUnfitYubiHSMBlobs(t *testing.T) {
	wrapped := make([]byte, 100)
	ec := newEC(t, elliptic.P256()).Public()
	for name, c := range map[string]struct {
		blob keyblob.YubiHSMBlob
		want error
	}{
		"no public key":            {keyblob.YubiHSMBlob{Type: keyblob.TypeEC, Wrapped: wrapped}, keyblob.ErrMalformed},
		"EC said to be RSA":        {keyblob.YubiHSMBlob{Type: keyblob.TypeRSA, Public: ec, Wrapped: wrapped}, keyblob.ErrMalformed},
		"EC with a check value":    {keyblob.YubiHSMBlob{Type: keyblob.TypeEC, Public: ec, Size: 16, Wrapped: wrapped}, keyblob.ErrMalformed},
		"AES with a public key":    {keyblob.YubiHSMBlob{Type: keyblob.TypeAES, Public: ec, Size: 16, Wrapped: wrapped}, keyblob.ErrMalformed},
		"AES of 20 bytes":          {keyblob.YubiHSMBlob{Type: keyblob.TypeAES, Size: 20, Wrapped: wrapped}, keyblob.ErrUnsupported},
		"Ed25519":                  {keyblob.YubiHSMBlob{Type: keyblob.TypeEd25519, Public: newEd25519(t).Public(), Wrapped: wrapped}, keyblob.ErrUnsupported},
		"a type of none":           {keyblob.YubiHSMBlob{Type: 1, Public: ec, Wrapped: wrapped}, keyblob.ErrUnsupported},
		"nothing wrapped":          {keyblob.YubiHSMBlob{Type: keyblob.TypeEC, Public: ec, Wrapped: wrapped[:29]}, keyblob.ErrMalformed},
		"too much that is wrapped": {keyblob.YubiHSMBlob{Type: keyblob.TypeEC, Public: ec, Wrapped: make([]byte, keyblob.MaxBlob)}, keyblob.ErrMalformed},
	} {
		if _, err := c.blob.Bytes(); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}

// The key that goes into a YubiHSM differs from that of other tokens. openssl computed this value
// once: openssl dgst -sha256 -mac HMAC -macopt key:0123456789abcdef0123456789abcdef
func TestYubiHSMKey(t *testing.T) {
	keys := newKeys(t, fixedDKEK())
	key := keys.YubiHSMKey()
	defer key.Wipe()
	key.With(func(p []byte) {
		if got := hex.EncodeToString(p); got != "ea37d6be95cde290da7b830572325aa6dc4d88d66a1c9712c3ee61055a0c0ca7" {
			t.Errorf("got %s", got)
		}
	})
	keys.Wipe()
	if n := keys.YubiHSMKey().Len(); n != 0 {
		t.Errorf("%d bytes after Wipe", n)
	}
}

// Software does not read what a YubiHSM wrapped, and says so instead of calling it damaged.
func TestSoftwareReadsNoYubiHSMBlob(t *testing.T) {
	keys := newKeys(t, secret.Random(32))
	blob, err := keyblob.YubiHSMBlob{KCV: keys.KCV(), Type: keyblob.TypeAES, Size: 16, Wrapped: make([]byte, 100)}.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := keys.Unwrap(blob); !errors.Is(err, keyblob.ErrUnsupported) {
		t.Errorf("%v", err)
	}
}

// A blob that is read is written again byte for byte.
func FuzzParseYubiHSMBlob(f *testing.F) {
	for _, b := range yubihsmBlobs(f, rand.New(rand.NewPCG(1, 0))) {
		blob, err := b.Bytes()
		if err != nil {
			f.Fatal(err)
		}
		f.Add(blob)
	}
	f.Fuzz(func(t *testing.T, blob []byte) { sameAgain(t, blob) })
}

func sameAgain(t *testing.T, blob []byte) {
	t.Helper()
	parsed, err := keyblob.ParseYubiHSMBlob(blob)
	if err != nil {
		return
	}
	if again, err := parsed.Bytes(); err != nil || !bytes.Equal(again, blob) {
		t.Errorf("%x is written differently: %v", blob, err)
	}
}

func TestYubiHSMBlobRejectsOtherTypes(t *testing.T) {
	for _, keyType := range []keyblob.Type{keyblob.TypeEd25519, keyblob.TypeMLDSA, keyblob.TypeHMAC} {
		if _, err := (keyblob.YubiHSMBlob{Type: keyType, Wrapped: make([]byte, 64)}).Bytes(); !errors.Is(err, keyblob.ErrUnsupported) {
			t.Errorf("%s: got %v, want ErrUnsupported", keyType, err)
		}
	}
}
