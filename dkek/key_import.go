package dkek

import (
	"crypto/hpke"
	"fmt"
)

// In a key import ceremony, an operator sends existing private keys to a node. They are encrypted
// with HPKE (RFC 9180) to the node's [RecipientKey], the same kind of key that receives DKEK shares.

// keyImportInfo returns the HPKE info for a key import. It binds the ciphertext to one ceremony
// request. Its prefix differs from the one used for shares, so that imported keys cannot be decrypted
// as a share, nor a share as imported keys.
func keyImportInfo(requestHash Hash) []byte {
	return append([]byte("keycustodian v1 key import\x00"), requestHash[:]...)
}

// SealImport encrypts keys, the serialised private keys of a key import ceremony, to k. requestHash
// is the hash of the ceremony request.
func (k PublicKey) SealImport(requestHash Hash, keys *Secret) (sealed []byte, err error) {
	publicKey, err := k.parse()
	if err != nil {
		return nil, err
	}
	_, kdf, aead, err := k.Suite.hpkeAlgorithms()
	if err != nil {
		return nil, err
	}
	keys.With(func(plaintext []byte) {
		sealed, err = hpke.Seal(publicKey, kdf, aead, keyImportInfo(requestHash), plaintext)
	})
	if err != nil {
		return nil, fmt.Errorf("dkek: seal: %w", err)
	}
	return sealed, nil
}

// OpenImport decrypts the result of [PublicKey.SealImport], which must have been called with the same
// requestHash. The caller must wipe the result.
func (k *RecipientKey) OpenImport(requestHash Hash, sealed []byte) (*Secret, error) {
	return k.decrypt(keyImportInfo(requestHash), sealed)
}
