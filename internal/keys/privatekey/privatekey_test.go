package privatekey

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ed25519"
	"crypto/pbkdf2"
	"crypto/sha1"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"math/big"
	"math/rand/v2"
	"testing"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Every AES identifier is read, with any padding and with bytes after the end. Of the wrong passphrases, several
// give a valid padding by chance.
func TestOnlyTheRightPassphraseDecrypts(t *testing.T) {
	random := rand.NewChaCha8([32]byte{1})
	draw := func(n int) []byte {
		drawn := make([]byte, n)
		random.Read(drawn)
		return drawn
	}
	only := func(p string) PassphraseFunc { return func() ([]string, error) { return []string{p}, nil } }
	for i := range 1200 {
		key, salt, iv := must(x509.MarshalPKCS8PrivateKey(ed25519.NewKeyFromSeed(draw(32)))), draw(8), draw(16)
		file := encryptedKey{Ciphertext: append(bytes.Clone(key), draw(16)...)}
		v := &file.Scheme.Params
		file.Scheme.Algorithm, v.KDF.Algorithm = pbes2, pbkdf2ID
		v.KDF.Parameters.FullBytes = must(asn1.Marshal(pbkdf2Params{Salt: salt, Rounds: big.NewInt(2)}))
		v.Cipher.Algorithm = asn1.ObjectIdentifier{2, 16, 840, 1, 101, 3, 4, 1, 2 + i%3*20 + i%2*4}
		v.Cipher.Parameters.FullBytes = must(asn1.Marshal(iv))
		block := must(aes.NewCipher(must(pbkdf2.Key(sha1.New, "right", salt, 2, 16+i%3*8))))
		cipher.NewCBCEncrypter(block, iv).CryptBlocks(file.Ciphertext, file.Ciphertext)
		der := append(must(asn1.Marshal(file)), draw(i%5)...)
		if plain, err := DecryptPKCS8(der, only("right")); !bytes.Equal(plain, key) || DescribeUnsupported(plain) != "" {
			t.Fatalf("file %d: %v", i, err)
		}
		if _, err := DecryptPKCS8(der, only("wrong")); !errors.Is(err, ErrPassphrase) {
			t.Fatalf("file %d with a wrong passphrase: %v", i, err)
		}
	}
}
