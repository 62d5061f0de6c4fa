// Package keylabel defines the key labels in which the product stores per-key settings. docs/format.md describes
// their values. Programs outside this module cannot import it.
package keylabel

// These are the names of the labels. The Vault labels store a key's settings for the Vault Transit API.
const (
	PKCS11ID    = "pkcs11.id"    // CKA_ID, in hexadecimal
	PKCS11Label = "pkcs11.label" // CKA_LABEL

	VaultDeletion   = "vault-deletion-allowed"
	VaultDecryption = "vault-min-decryption-version"
	VaultEncryption = "vault-min-encryption-version"
)

// All returns the names of all labels that this package defines.
func All() []string {
	return []string{PKCS11ID, PKCS11Label, VaultDeletion, VaultDecryption, VaultEncryption}
}
