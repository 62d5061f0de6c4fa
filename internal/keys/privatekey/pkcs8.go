package privatekey

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/des"
	"crypto/pbkdf2"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"hash"
	"math/big"

	"golang.org/x/crypto/scrypt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// These limits bound the time and memory that a file's key derivation can consume. N, r and p are scrypt's cost,
// block size and parallelism (RFC 7914).
const (
	maxRounds       = 20_000_000
	maxScryptMemory = 1 << 30 // 128*N*r, in bytes
	maxScryptWork   = 1 << 25 // N*r*p
	maxScryptBlocks = 1 << 16 // r*p
)

// encryptedKey is an EncryptedPrivateKeyInfo (RFC 5958) that uses PBES2, the password-based encryption of RFC 8018.
type encryptedKey struct {
	Scheme struct {
		Algorithm asn1.ObjectIdentifier
		Params    struct{ KDF, Cipher pkix.AlgorithmIdentifier }
	}
	Ciphertext []byte
}

type pbkdf2Params struct {
	Salt    []byte
	Rounds  *big.Int
	KeySize int                      `asn1:"optional"`
	PRF     pkix.AlgorithmIdentifier `asn1:"optional"` // the pseudorandom function; HMAC-SHA-1 by default
}

type scryptParams struct {
	Salt    []byte
	N, R, P int64
	KeySize int `asn1:"optional"`
}

var (
	pbes2      = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 5, 13}
	pbkdf2ID   = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 5, 12}
	scryptID   = asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 11591, 4, 11}
	hashesByID = map[string]func() hash.Hash{
		// The OIDs name PBKDF2's HMAC. The empty OID is that of a file that omits the PRF field.
		"": sha1.New, "1.2.840.113549.2.7": sha1.New, "1.2.840.113549.2.9": sha256.New,
		"1.2.840.113549.2.10": sha512.New384, "1.2.840.113549.2.11": sha512.New,
	}
	ciphersByID = map[string]struct {
		keySize int
		new     func([]byte) (cipher.Block, error)
	}{
		// AES-128, AES-192, AES-256 and Triple DES, all in CBC mode.
		"2.16.840.1.101.3.4.1.2": {16, aes.NewCipher}, "2.16.840.1.101.3.4.1.22": {24, aes.NewCipher},
		"2.16.840.1.101.3.4.1.42": {32, aes.NewCipher}, "1.2.840.113549.3.7": {24, des.NewTripleDESCipher},
		// These are the OIDs of AES-GCM, which some Go programs write although they encrypt with CBC. A file that
		// really uses GCM is still rejected, because its parameters do not parse as a bare IV.
		"2.16.840.1.101.3.4.1.6": {16, aes.NewCipher}, "2.16.840.1.101.3.4.1.26": {24, aes.NewCipher},
		"2.16.840.1.101.3.4.1.46": {32, aes.NewCipher},
	}
)

// DecryptPKCS8 decrypts a PKCS #8 key, as written by "openssl pkey -aes256". The caller must wipe the result.
func DecryptPKCS8(der []byte, passphrases PassphraseFunc) ([]byte, error) {
	return DecryptPBES2(der, passphrases, extractKey)
}

// DecryptPBES2 decrypts arbitrary content that has the structure of an encrypted PKCS #8 key, and returns the result
// of parse. For each passphrase that is tried, parse takes ownership of the plaintext, including its padding. It must
// return [ErrPassphrase] if the plaintext shows that the passphrase was wrong.
func DecryptPBES2(der []byte, passphrases PassphraseFunc, parse func(plain []byte) ([]byte, error)) ([]byte, error) {
	var info encryptedKey
	if _, err := asn1.Unmarshal(der, &info); err != nil || !info.Scheme.Algorithm.Equal(pbes2) {
		return nil, errScheme
	}
	params, ciphertext := info.Scheme.Params, info.Ciphertext
	cipherSpec, known := ciphersByID[params.Cipher.Algorithm.String()]
	var iv []byte
	if _, err := asn1.Unmarshal(params.Cipher.Parameters.FullBytes, &iv); err != nil || !known {
		return nil, errScheme
	}
	derive, err := parseKDF(params.KDF, cipherSpec.keySize)
	if err != nil {
		return nil, err
	}
	return TryPassphrases(passphrases, func(passphrase string) ([]byte, error) {
		key, err := derive(passphrase)
		if err != nil {
			return nil, fmt.Errorf("cannot derive a key from the passphrase: %w", err)
		}
		defer secret.Wipe(key)
		block, err := cipherSpec.new(key)
		if err != nil || len(iv) != block.BlockSize() || len(ciphertext) == 0 || len(ciphertext)%len(iv) != 0 {
			return nil, errScheme
		}
		plain := make([]byte, len(ciphertext))
		cipher.NewCBCDecrypter(block, iv).CryptBlocks(plain, ciphertext)
		return parse(plain)
	})
}

// CheckRounds returns an error if a key derivation with this iteration count would take too long.
func CheckRounds(rounds *big.Int) error {
	switch {
	case !rounds.IsInt64():
		return fmt.Errorf("the file requires a %d-bit number of key derivation rounds, but the limit is %d rounds: "+
			"the file is probably damaged", rounds.BitLen(), maxRounds)
	case rounds.Int64() > maxRounds:
		return fmt.Errorf("the file requires %d rounds of key derivation, but the limit is %d: "+
			"re-encrypt the file with fewer rounds", rounds, maxRounds)
	}
	return nil
}

// parseKDF parses the parameters of a key derivation function and checks them against the limits. It returns a
// function that derives a key of size bytes.
func parseKDF(kdf pkix.AlgorithmIdentifier, size int) (func(passphrase string) ([]byte, error), error) {
	switch {
	case kdf.Algorithm.Equal(pbkdf2ID):
		var v pbkdf2Params
		_, err := asn1.Unmarshal(kdf.Parameters.FullBytes, &v)
		prf := hashesByID[v.PRF.Algorithm.String()]
		if err != nil || prf == nil || v.Rounds.Sign() < 0 {
			return nil, errScheme
		}
		return func(passphrase string) ([]byte, error) {
			return pbkdf2.Key(prf, passphrase, v.Salt, int(v.Rounds.Int64()), size)
		}, CheckRounds(v.Rounds)
	case kdf.Algorithm.Equal(scryptID):
		var v scryptParams
		if _, err := asn1.Unmarshal(kdf.Parameters.FullBytes, &v); err != nil || v.N < 2 || v.R < 1 || v.P < 1 {
			return nil, errScheme
		}
		// The first two limits are tested by division, so that the product in the third cannot overflow.
		if v.N > maxScryptMemory/128/v.R || v.P > maxScryptBlocks/v.R || v.N*v.R*v.P > maxScryptWork {
			return nil, fmt.Errorf("the file requires scrypt with N=%d, r=%d, p=%d, "+
				"but the limits are %d MiB of memory, %d for r*p and %d for N*r*p: "+
				"re-encrypt the file with lower values",
				v.N, v.R, v.P, maxScryptMemory>>20, maxScryptBlocks, maxScryptWork)
		}
		return func(passphrase string) ([]byte, error) {
			return scrypt.Key([]byte(passphrase), v.Salt, int(v.N), int(v.R), int(v.P), size)
		}, nil
	}
	return nil, errScheme
}
