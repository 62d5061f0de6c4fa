//go:build pkcs11

package pkcs11

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"fmt"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file implements AES-GCM, AES-CMAC and HMAC in the helper process that runs the vendor's module. If the
// token has no mechanism (PKCS#11 algorithm) for an AES mode, the driver computes the mode with tokenCipher.

// These are the sizes of an AES-GCM nonce and tag, in bytes.
const (
	nonceSize = 12
	tagSize   = 16
)

// tokenCipher implements [cipher.Block] with an AES key in the token, so that the driver can compute modes
// that the token does not support. That interface cannot return errors, so the caller must check err
// afterwards, and discard the output if it is set.
type tokenCipher struct {
	session *session
	key     keyHandle
	err     error
}

func (b *tokenCipher) BlockSize() int { return aes.BlockSize }

func (b *tokenCipher) Encrypt(dst, src []byte) {
	if b.err != nil {
		return
	}
	out, err := b.session.encrypt(b.key, mechanism(pkcs11.CKM_AES_ECB, nil), src[:aes.BlockSize])
	switch {
	case err != nil:
		b.err = err
	case len(out) != aes.BlockSize:
		b.err = fmt.Errorf("the token returned an AES block of the wrong length: " +
			"the token or its PKCS#11 module is faulty")
	default:
		copy(dst, out)
	}
}

// Decrypt is required by cipher.Block. GCM and CMAC only encrypt.
func (b *tokenCipher) Decrypt(_, _ []byte) {
	b.err = fmt.Errorf("%w: decrypting a block", hsm.ErrUnsupported)
}

func (s *session) encrypt(h keyHandle, m []*pkcs11.Mechanism, plaintext []byte) ([]byte, error) {
	if err := s.module.EncryptInit(s.handle, m, h.handle); err != nil {
		return nil, err
	}
	return s.module.Encrypt(s.handle, plaintext)
}

// checkAESInput returns an error if h is not an AES key, or if size exceeds limit.
func (s *session) checkAESInput(op string, h keyHandle, size, limit int) error {
	switch {
	case h.key.object.Type.Family() != hsm.FamilyAES:
		return s.fail(op, hsm.ErrBadInput, "the operation requires an AES key")
	case size > limit:
		return s.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes", limit))
	}
	return nil
}

// seal encrypts with AES-GCM and returns the concatenation of nonce, ciphertext and tag.
func (s *session) seal(h keyHandle, plaintext, additional []byte) ([]byte, error) {
	if err := s.checkAESInput("seal", h, max(len(plaintext), len(additional)), s.capabilities().MaxSeal); err != nil {
		return nil, err
	}
	nonce := make([]byte, nonceSize)
	rand.Read(nonce)
	if !s.hasMechanism(pkcs11.CKM_AES_GCM) {
		block := &tokenCipher{session: s, key: h}
		gcm, err := cipher.NewGCM(block)
		if block.err != nil || err != nil {
			return nil, firstErr(block.err, err)
		}
		sealed := gcm.Seal(nonce, nonce, plaintext, additional)
		return sealed, block.err
	}

	sealed, err := s.sealGCM(h, nonce, plaintext, additional)
	if isCode(err, pkcs11.CKR_ARGUMENTS_BAD, pkcs11.CKR_MECHANISM_PARAM_INVALID) {
		// A token that generates its own nonce, such as AWS CloudHSM, may require an all-zero placeholder.
		sealed, err = s.sealGCM(h, make([]byte, nonceSize), plaintext, additional)
	}
	return sealed, err
}

// sealGCM encrypts with the token's own AES-GCM mechanism. If the token replaces the nonce with one
// that it generated, the result contains the token's nonce.
func (s *session) sealGCM(h keyHandle, nonce, plaintext, additional []byte) ([]byte, error) {
	parameters := pkcs11.NewGCMParams(nonce, additional, 8*tagSize)
	defer parameters.Free()
	out, err := s.encrypt(h, mechanism(pkcs11.CKM_AES_GCM, parameters), plaintext)
	if err != nil {
		return nil, err
	}
	if tokenNonce := parameters.IV(); len(tokenNonce) == nonceSize {
		nonce = tokenNonce
	}
	if bytes.Equal(nonce, make([]byte, nonceSize)) {
		// The token encrypted with seal's all-zero placeholder instead of generating a nonce, so discard the output.
		// Every message would get that nonce, and reusing one exposes the plaintexts and GCM's authentication key.
		secret.Wipe(out)
		return nil, s.fail("seal", hsm.ErrUnsupported, "the token chooses no nonce")
	}
	return append(nonce, out...), nil
}

// unseal authenticates and decrypts the output of seal.
func (s *session) unseal(h keyHandle, sealed, additional []byte) ([]byte, error) {
	const op = "open"
	size := max(len(sealed)-nonceSize-tagSize, len(additional))
	if err := s.checkAESInput(op, h, size, s.capabilities().MaxSeal); err != nil {
		return nil, err
	}
	if len(sealed) < nonceSize+tagSize {
		return nil, s.fail(op, hsm.ErrDecryption, "")
	}
	nonce, rest := sealed[:nonceSize], sealed[nonceSize:]
	if !s.hasMechanism(pkcs11.CKM_AES_GCM) {
		block := &tokenCipher{session: s, key: h}
		gcm, err := cipher.NewGCM(block)
		if block.err != nil || err != nil {
			return nil, firstErr(block.err, err)
		}
		plaintext, err := gcm.Open(nil, nonce, rest, additional)
		if err != nil && block.err == nil { // the token worked, so the message is at fault
			return nil, s.fail(op, hsm.ErrDecryption, "")
		}
		return plaintext, block.err
	}

	parameters := pkcs11.NewGCMParams(nonce, additional, 8*tagSize)
	defer parameters.Free()
	plaintext, err := s.callDecrypt(h, mechanism(pkcs11.CKM_AES_GCM, parameters), rest)
	// SoftHSM reports a wrong tag only as a general error.
	if isCode(err, pkcs11.CKR_GENERAL_ERROR, codeAEADDecryptFailed) {
		return nil, s.fail(op, hsm.ErrDecryption, "")
	}
	return plaintext, err
}

// cmac returns the AES-CMAC of a message.
func (s *session) cmac(h keyHandle, message []byte) ([]byte, error) {
	if err := s.checkAESInput("CMAC", h, len(message), s.capabilities().MaxCMAC); err != nil {
		return nil, err
	}
	if !s.hasMechanism(pkcs11.CKM_AES_CMAC) {
		block := &tokenCipher{session: s, key: h}
		sum := keyblob.CMAC(block, message)
		return sum[:], block.err
	}
	return s.callSign(h, mechanism(pkcs11.CKM_AES_CMAC, nil), message)
}

// hmac returns the HMAC of a message. The size limit MaxCMAC applies to HMAC as well as to CMAC.
func (s *session) hmac(op string, h keyHandle, message []byte, o hsm.SignOptions) ([]byte, error) {
	m, known := hmacs[o.Hash]
	switch limit := s.capabilities().MaxCMAC; {
	case o.Scheme != hsm.HMAC || !known:
		return nil, s.fail(op, hsm.ErrBadInput, "an HMAC key requires scheme hmac with SHA-256, SHA-384 or SHA-512")
	case len(message) > limit:
		return nil, s.fail(op, hsm.ErrTooLarge, fmt.Sprintf("at most %d bytes", limit))
	}
	mac, err := s.callSign(h, mechanism(m, nil), message)
	// SoftHSM requires a key that is at least as long as the hash. Report that like an oversized input,
	// because in both cases another device may accept the request.
	if isCode(err, pkcs11.CKR_KEY_SIZE_RANGE, pkcs11.CKR_MECHANISM_INVALID) &&
		8*o.Hash.Size() > h.key.object.Type.Bits() {
		return nil, s.fail(op, hsm.ErrTooLarge,
			fmt.Sprintf("this token cannot use %v, because that hash is longer than the key", o.Hash))
	}
	return mac, err
}

// firstErr returns the first non-nil error, or nil.
func firstErr(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}
