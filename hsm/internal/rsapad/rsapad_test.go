package rsapad

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1"
	_ "crypto/sha256"
	"testing"
)

// Padding by Go's standard library is accepted, and nothing else is.
func TestUnpad(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 1024)
	if err != nil {
		t.Fatal(err)
	}
	good := append(append([]byte{0, 2}, bytes.Repeat([]byte{1}, 8)...), 0)
	for name, c := range map[string]struct {
		padded []byte
		want   string
		ok     bool
	}{
		"empty message":     {good, "", true},
		"a message":         {append(bytes.Clone(good), "abc"...), "abc", true},
		"zeros in it":       {append(bytes.Clone(good), 0, 0), "\x00\x00", true},
		"seven bytes":       {append([]byte{0, 2, 1, 1, 1, 1, 1, 1, 1, 0}, 5), "", false},
		"no end":            {append([]byte{0, 2}, bytes.Repeat([]byte{1}, 20)...), "", false},
		"another type":      {append([]byte{0, 1}, good[2:]...), "", false},
		"not zero in front": {append([]byte{1, 2}, good[2:]...), "", false},
	} {
		if got, ok := OpenPKCS1(c.padded); ok != c.ok || string(got) != c.want {
			t.Errorf("%s: %q, %v", name, got, ok)
		}
	}
	for _, hash := range []crypto.Hash{crypto.SHA1, crypto.SHA256} {
		digest := make([]byte, hash.Size())
		padded, err := PKCS1(key.Size(), hash, digest)
		if err != nil {
			t.Fatal(err)
		}
		signature, err := rsa.SignPKCS1v15(nil, key, 0, padded[bytes.IndexByte(padded[2:], 0)+3:])
		if err != nil || rsa.VerifyPKCS1v15(&key.PublicKey, hash, digest, signature) != nil {
			t.Errorf("the DigestInfo of %v differs from Go's: %v", hash, err)
		}
	}
}

func FuzzOpen(f *testing.F) {
	f.Add(append([]byte{0, 2}, bytes.Repeat([]byte{1}, 126)...))
	f.Fuzz(func(t *testing.T, data []byte) {
		if len(data) >= 64 {
			OpenPKCS1(bytes.Clone(data))
			OpenOAEP(bytes.Clone(data), crypto.SHA1, nil)
		}
	})
}
