package node

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/subtle"
	"errors"
	"io"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// decrypter implements crypto.Decrypter for an RSA key. Key itself must not implement that interface: crypto/tls
// rejects an ECDSA or Ed25519 key that does, and with an RSA key a peer could negotiate the RSA key exchange, which
// is vulnerable to padding oracle attacks.
type decrypter struct{ key *Key }

// Decrypter returns an RSA key as a crypto.Decrypter. Its options are *rsa.OAEPOptions,
// *rsa.PKCS1v15DecryptOptions, or nil for PKCS #1 v1.5. With a SessionKeyLen, a failed
// decryption returns a random session key, as in crypto/rsa. A decryption runs under the
// context of [Key.WithContext]; without one, only Close can interrupt it.
func (k *Key) Decrypter() (crypto.Decrypter, error) {
	if k.keyType.Family() != hsm.FamilyRSA {
		return nil, local.BadRequest("a key of type %s cannot be used as a crypto.Decrypter: an RSA key is required",
			k.keyType)
	}
	return decrypter{k}, nil
}

func (d decrypter) Public() crypto.PublicKey { return d.key.public }

func (d decrypter) Decrypt(_ io.Reader, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	use := KeyUse{Verb: fsm.Decrypt, Input: ciphertext, Scheme: hsm.PKCS1v15}
	sessionKeyLen := 0
	switch o := options.(type) {
	case nil:
	case *rsa.OAEPOptions:
		if o.Hash == 0 {
			return nil, local.BadRequest("OAEPOptions.Hash must be set, for example to crypto.SHA256")
		}
		if o.MGFHash != 0 && o.MGFHash != o.Hash {
			return nil, local.BadRequest("OAEPOptions.MGFHash must be zero or equal to OAEPOptions.Hash")
		}
		use.Scheme, use.Hash, use.Additional = hsm.OAEP, o.Hash, o.Label
		//lint:ignore SA1019 callers that have PKCS #1 v1.5 ciphertexts need this option
	case *rsa.PKCS1v15DecryptOptions:
		sessionKeyLen = o.SessionKeyLen
	default:
		return nil, local.BadRequest("unsupported decryption options of type %T: "+
			"use *rsa.OAEPOptions or *rsa.PKCS1v15DecryptOptions", options)
	}
	plaintext, err := d.key.perform(d.key.ctx, use)
	if sessionKeyLen <= 0 {
		return plaintext, err
	}
	if err != nil && !errors.Is(err, hsm.ErrDecryption) {
		return nil, err
	}

	// As in crypto/rsa, the result must not reveal whether the padding was valid. Start with a random key, and
	// overwrite it in constant time if the plaintext has the expected length.
	key := make([]byte, sessionKeyLen)
	rand.Read(key)
	lengthMatches := subtle.ConstantTimeEq(int32(len(plaintext)), int32(sessionKeyLen))
	padded := make([]byte, sessionKeyLen)
	copy(padded, plaintext)
	subtle.ConstantTimeCopy(lengthMatches, key, padded)
	secret.Wipe(padded)
	secret.Wipe(plaintext)
	return key, nil
}
