// Package keylabel names the labels in which the product keeps settings of a key: see docs/format.md. Programs outside
// this module cannot import it.
package keylabel

const (
	PKCS11ID    = "pkcs11.id"    // CKA_ID, in hexadecimal
	PKCS11Label = "pkcs11.label" // CKA_LABEL

	VaultDeletion   = "vault-deletion-allowed"
	VaultDecryption = "vault-min-decryption-version"
	VaultEncryption = "vault-min-encryption-version"
)

// All returns all these labels.
func All() []string {
	return []string{PKCS11ID, PKCS11Label, VaultDeletion, VaultDecryption, VaultEncryption}
}
