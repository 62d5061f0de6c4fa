package callerkey

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/des"
	"crypto/pbkdf2"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"hash"

	"golang.org/x/crypto/scrypt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Bounds for what a file may demand of the machine.
const (
	maxRounds = 20_000_000
	maxScrypt = 256 << 20 // bytes of memory
)

// encryptedKey is an EncryptedPrivateKeyInfo (RFC 5958) under PBES2 (RFC 8018).
type encryptedKey struct {
	Scheme struct {
		Algorithm asn1.ObjectIdentifier
		Values    struct{ Derivation, Cipher pkix.AlgorithmIdentifier }
	}
	Sealed []byte
}

type pbkdf2Values struct {
	Salt   []byte
	Rounds int
	Size   int                      `asn1:"optional"`
	Random pkix.AlgorithmIdentifier `asn1:"optional"`
}

type scryptValues struct {
	Salt    []byte
	N, R, P int
	Size    int `asn1:"optional"`
}

var (
	pbes2      = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 5, 13}
	pbkdf2ID   = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 5, 12}
	scryptID   = asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 11591, 4, 11}
	hashesByID = map[string]func() hash.Hash{
		"": sha1.New, "1.2.840.113549.2.7": sha1.New, "1.2.840.113549.2.9": sha256.New,
		"1.2.840.113549.2.10": sha512.New384, "1.2.840.113549.2.11": sha512.New,
	}
	ciphersByID = map[string]struct {
		size int
		new  func([]byte) (cipher.Block, error)
	}{
		"2.16.840.1.101.3.4.1.2": {16, aes.NewCipher}, "2.16.840.1.101.3.4.1.22": {24, aes.NewCipher},
		"2.16.840.1.101.3.4.1.42": {32, aes.NewCipher}, "1.2.840.113549.3.7": {24, des.NewTripleDESCipher},
	}
	errScheme = errors.New("the ENCRYPTED PRIVATE KEY in it is damaged, or encrypted in a way that is not supported: " +
		"openssl pkey -in FILE -aes256 -out NEW converts it")
)

// decryptPKCS8 decrypts what openssl pkey -aes256 writes.
func decryptPKCS8(block *pem.Block, passphrase string) ([]byte, error) {
	var sealed encryptedKey
	if rest, err := asn1.Unmarshal(block.Bytes, &sealed); err != nil || len(rest) > 0 || !sealed.Scheme.Algorithm.Equal(pbes2) {
		return nil, errScheme
	}
	with, known := ciphersByID[sealed.Scheme.Values.Cipher.Algorithm.String()]
	var start []byte
	if _, err := asn1.Unmarshal(sealed.Scheme.Values.Cipher.Parameters.FullBytes, &start); err != nil || !known {
		return nil, errScheme
	}
	key, err := derive(sealed.Scheme.Values.Derivation, passphrase, with.size)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(key)
	opened, err := with.new(key)
	if err != nil || len(start) != opened.BlockSize() || len(sealed.Sealed) == 0 || len(sealed.Sealed)%opened.BlockSize() != 0 {
		return nil, errScheme
	}
	plain := make([]byte, len(sealed.Sealed))
	cipher.NewCBCDecrypter(opened, start).CryptBlocks(plain, sealed.Sealed)
	padding := int(plain[len(plain)-1])
	if padding == 0 || padding > opened.BlockSize() {
		secret.Wipe(plain)
		return nil, ErrPassphrase
	}
	plain = plain[:len(plain)-padding]
	if _, err := x509.ParsePKCS8PrivateKey(plain); err != nil && !isSequence(plain) {
		secret.Wipe(plain)
		return nil, ErrPassphrase
	}
	return plain, nil
}

// isSequence reports whether der is one complete structure: a key, if only of an unknown type.
func isSequence(der []byte) bool {
	var whole asn1.RawValue
	rest, err := asn1.Unmarshal(der, &whole)
	return err == nil && len(rest) == 0 && whole.Tag == asn1.TagSequence
}

func derive(by pkix.AlgorithmIdentifier, passphrase string, size int) ([]byte, error) {
	switch {
	case by.Algorithm.Equal(pbkdf2ID):
		var values pbkdf2Values
		rest, err := asn1.Unmarshal(by.Parameters.FullBytes, &values)
		random := hashesByID[values.Random.Algorithm.String()]
		if err != nil || len(rest) > 0 || random == nil || values.Rounds < 1 || values.Rounds > maxRounds {
			return nil, errScheme
		}
		return pbkdf2.Key(random, passphrase, values.Salt, values.Rounds, size)
	case by.Algorithm.Equal(scryptID):
		var values scryptValues
		rest, err := asn1.Unmarshal(by.Parameters.FullBytes, &values)
		if err != nil || len(rest) > 0 || values.N < 2 || values.R < 1 || values.P < 1 || values.P > 16 || values.R > 64 || values.N > maxScrypt/128/values.R {
			return nil, errScheme
		}
		key, err := scrypt.Key([]byte(passphrase), values.Salt, values.N, values.R, values.P, size)
		if err != nil {
			return nil, errScheme
		}
		return key, nil
	}
	return nil, errScheme
}
