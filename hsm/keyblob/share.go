package keyblob

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/md5"
	"crypto/rand"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// This file implements the .pbe (password-based encryption) file, which holds one DKEK share. It consists
// of shareMagic, a salt, and the share encrypted with AES-256-CBC. The key and the initialisation vector
// (IV) are derived from the password and the salt.
//
// Secrets are held in secret.Bytes, whose With method exposes the raw bytes for the duration of a callback.

const (
	shareMagic          = "Salted__"
	shareSaltSize       = 8
	aes256KeySize       = 32
	shareCiphertextSize = DKEKSize + aes.BlockSize // PKCS#7 adds a full block of padding

	// shareRounds is the number of hash iterations, which the format fixes. A derivation runs them three
	// times and takes 3 to 30 seconds. The format also prescribes MD5, so only a strong password protects a share.
	shareRounds    = 10_000_000
	progressRounds = 100_000 // rounds between progress reports and checks for cancellation
)

// Progress is a callback that receives the completed and total rounds of a key derivation. It runs on
// the goroutine that started the derivation. A nil Progress is allowed.
type Progress func(done, total int)

// ShareKeySize is the length of a share key in bytes: salt (8) || key (32) || IV (16).
const ShareKeySize = shareSaltSize + 3*md5.Size

// NewShareKey derives the encryption key for one share file from a non-empty password and a new random
// salt. Pass the key to [SealShareWith]. The derivation takes several seconds. The caller must use the
// key for one file only, and then wipe it.
func NewShareKey(ctx context.Context, password *secret.Bytes, progress Progress) (*secret.Bytes, error) {
	return newShareKey(ctx, password, progress, shareRounds)
}

// SealShareWith encrypts a DKEK share of [DKEKSize] bytes under a key from [NewShareKey]. The result is a .pbe
// file for sc-hsm-tool, of [ShareFile] bytes.
func SealShareWith(key, share *secret.Bytes) ([]byte, error) {
	switch {
	case key.Len() != ShareKeySize:
		return nil, fmt.Errorf("keyblob: seal share: a share key must be %d bytes, not %d", ShareKeySize, key.Len())
	case share.Len() != DKEKSize:
		return nil, fmt.Errorf("keyblob: seal share: a share must be %d bytes, not %d", DKEKSize, share.Len())
	}
	out := make([]byte, ShareFile)
	body := out[ShareFile-shareCiphertextSize:]
	copy(out, shareMagic)
	share.With(func(p []byte) { copy(body, p) })
	for i := DKEKSize; i < len(body); i++ {
		body[i] = aes.BlockSize // PKCS#7 padding
	}
	var err error
	key.With(func(shareKey []byte) {
		salt, keyAndIV := shareKey[:shareSaltSize], shareKey[shareSaltSize:]
		copy(out[len(shareMagic):], salt)
		var block cipher.Block
		if block, err = aes.NewCipher(keyAndIV[:aes256KeySize]); err != nil {
			return
		}
		cipher.NewCBCEncrypter(block, keyAndIV[aes256KeySize:]).CryptBlocks(body, body)
	})
	if err != nil {
		secret.Wipe(out)
		return nil, err
	}
	return out, nil
}

// OpenShareWith is like [OpenShare], but uses the key from [NewShareKey] with which the file was sealed.
func OpenShareWith(key *secret.Bytes, file []byte) (*secret.Bytes, error) {
	if err := checkShareFile(file); err != nil {
		return nil, err
	}
	if key.Len() != ShareKeySize {
		return nil, fmt.Errorf("keyblob: open share: a share key must be %d bytes, not %d", ShareKeySize, key.Len())
	}
	derived := secret.New(ShareKeySize - shareSaltSize)
	defer derived.Wipe()
	key.With(func(src []byte) { derived.With(func(dst []byte) { copy(dst, src[shareSaltSize:]) }) })
	return decryptShare(derived, file)
}

// OpenShare decrypts a .pbe file and returns the share, which the caller must wipe. It returns
// [ErrMalformed] if file is not a share file, and [ErrWrongPassword] if the decrypted padding is invalid.
//
// The format is not authenticated. A modified file may decrypt to a wrong share, as does one wrong
// password in 2^128. Only the key check value of the resulting DKEK reveals that.
func OpenShare(ctx context.Context, password *secret.Bytes, file []byte, progress Progress) (*secret.Bytes, error) {
	return openShare(ctx, password, file, progress, shareRounds)
}

// newShareKey implements NewShareKey. Like openShare, it has a rounds parameter so that tests can shorten the
// derivation.
func newShareKey(ctx context.Context, password *secret.Bytes, progress Progress, rounds int) (*secret.Bytes, error) {
	password = password.Clone() // another goroutine may wipe the original during the slow derivation
	defer password.Wipe()
	if password.Len() == 0 {
		return nil, fmt.Errorf("keyblob: seal share: the password is empty")
	}
	salt := make([]byte, shareSaltSize)
	rand.Read(salt)
	derived, err := deriveKeyAndIV(ctx, password, salt, progress, rounds)
	if err != nil {
		return nil, fmt.Errorf("keyblob: seal share: %w", err)
	}
	defer derived.Wipe()
	key := secret.New(ShareKeySize)
	key.With(func(shareKey []byte) {
		copy(shareKey, salt)
		derived.With(func(keyAndIV []byte) { copy(shareKey[shareSaltSize:], keyAndIV) })
	})
	return key, nil
}

func checkShareFile(file []byte) error {
	if len(file) != ShareFile || string(file[:len(shareMagic)]) != shareMagic {
		return fmt.Errorf("keyblob: open share: %w: a share file must be %d bytes long and start with %s",
			ErrMalformed, ShareFile, shareMagic)
	}
	return nil
}

func openShare(ctx context.Context, password *secret.Bytes, file []byte, progress Progress,
	rounds int) (*secret.Bytes, error) {
	if err := checkShareFile(file); err != nil {
		return nil, err
	}
	password = password.Clone()
	defer password.Wipe()
	salt := file[len(shareMagic) : len(shareMagic)+shareSaltSize]
	derived, err := deriveKeyAndIV(ctx, password, salt, progress, rounds)
	if err != nil {
		return nil, fmt.Errorf("keyblob: open share: %w", err)
	}
	defer derived.Wipe()
	return decryptShare(derived, file)
}

// decryptShare decrypts a share file and checks its padding. derived is a 32-byte key and a 16-byte IV.
func decryptShare(derived *secret.Bytes, file []byte) (*secret.Bytes, error) {
	plain := secret.New(shareCiphertextSize)
	defer plain.Wipe()
	var err error
	paddingDiff := byte(0) // accumulates wrong padding bits in constant time
	derived.With(func(keyAndIV []byte) {
		plain.With(func(out []byte) {
			var block cipher.Block
			if block, err = aes.NewCipher(keyAndIV[:aes256KeySize]); err != nil {
				return
			}
			ciphertext := file[ShareFile-shareCiphertextSize:]
			cipher.NewCBCDecrypter(block, keyAndIV[aes256KeySize:]).CryptBlocks(out, ciphertext)
			for _, b := range out[DKEKSize:] {
				paddingDiff |= b ^ aes.BlockSize
			}
		})
	})
	if err != nil {
		return nil, err
	}
	if paddingDiff != 0 {
		return nil, fmt.Errorf("keyblob: open share: %w", ErrWrongPassword)
	}
	share := secret.New(DKEKSize)
	plain.With(func(src []byte) {
		share.With(func(dst []byte) { copy(dst, src) })
	})
	return share, nil
}

// deriveKeyAndIV implements OpenSSL's EVP_BytesToKey with MD5, and returns a 32-byte key followed by a
// 16-byte IV. Each 16-byte part is the iterated MD5 of the previous part (if any), the password and the salt.
func deriveKeyAndIV(ctx context.Context, password *secret.Bytes, salt []byte, progress Progress,
	rounds int) (*secret.Bytes, error) {
	if err := fipsmode.Check("a share file", "MD5"); err != nil {
		return nil, fmt.Errorf("keyblob: %w", err)
	}
	const parts = 3
	derived := secret.New(parts * md5.Size)
	input := secret.New(md5.Size + password.Len() + len(salt))
	defer input.Wipe()
	for part := range parts {
		// The first round hashes the previous part, the password and the salt.
		previousStart, previousLen := 0, 0
		if part > 0 {
			previousStart, previousLen = (part-1)*md5.Size, md5.Size
		}
		var sum [md5.Size]byte
		input.With(func(in []byte) {
			derived.With(func(p []byte) { copy(in[:previousLen], p[previousStart:]) })
			password.With(func(p []byte) { copy(in[previousLen:], p) })
			saltStart := previousLen + password.Len()
			copy(in[saltStart:], salt)
			sum = md5.Sum(in[:saltStart+len(salt)])
		})

		// Each further round hashes the result of the round before.
		for round := 1; round < rounds; round++ {
			if round%progressRounds == 0 {
				if err := ctx.Err(); err != nil {
					derived.Wipe()
					secret.Wipe(sum[:])
					return nil, err
				}
				if progress != nil {
					progress(part*rounds+round, parts*rounds)
				}
			}
			sum = md5.Sum(sum[:])
		}
		derived.With(func(p []byte) { copy(p[part*md5.Size:], sum[:]) })
		secret.Wipe(sum[:])
	}
	if progress != nil {
		progress(parts*rounds, parts*rounds)
	}
	return derived, nil
}
