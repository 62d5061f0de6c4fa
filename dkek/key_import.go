package dkek

import (
	"crypto/hpke"
	"fmt"
)

// keyImportInfo differs from the info of every share, so that neither is opened as the other.
func keyImportInfo(open Hash) []byte {
	return append([]byte("keycustodian v1 key import\x00"), open[:]...)
}

// SealImport encrypts the private keys that a ceremony imports to its recipient. open is the hash of the ceremony's Open.
func (k PublicKey) SealImport(open Hash, keys *Secret) (sealed []byte, err error) {
	public, err := k.parse()
	if err != nil {
		return nil, err
	}
	_, kdf, aead, err := k.Suite.hpkeAlgorithms()
	if err != nil {
		return nil, err
	}
	keys.With(func(p []byte) { sealed, err = hpke.Seal(public, kdf, aead, keyImportInfo(open), p) })
	if err != nil {
		return nil, fmt.Errorf("dkek: seal: %w", err)
	}
	return sealed, nil
}

// OpenImport reverses [PublicKey.SealImport]. The caller wipes the result.
func (k *RecipientKey) OpenImport(open Hash, sealed []byte) (*Secret, error) {
	return k.decrypt(keyImportInfo(open), sealed)
}
