package fsm

import "github.com/keycustodian/keycustodian/hsm"

// keyTypes are the key types that commands may name. The state has this list of its own because two
// builds must accept the same commands: a row never changes, and a new one needs a new command version.
var keyTypes = map[hsm.KeyType]keyTypeInfo{
	hsm.RSA1024:   {1, ""},
	hsm.RSA2048:   {1, ""},
	hsm.RSA3072:   {1, ""},
	hsm.RSA4096:   {1, ""},
	hsm.ECDSAP192: {1, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x01"},
	hsm.ECDSAP224: {1, "\x06\x05\x2b\x81\x04\x00\x21"},
	hsm.ECDSAP256: {1, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"},
	hsm.ECDSAP384: {1, "\x06\x05\x2b\x81\x04\x00\x22"},
	hsm.ECDSAP521: {1, "\x06\x05\x2b\x81\x04\x00\x23"},
	hsm.Ed25519:   {1, ""},
	hsm.AES128:    {1, ""},
	hsm.AES192:    {1, ""},
	hsm.AES256:    {1, ""},
	hsm.HMAC256:   {9, ""},
	hsm.HMAC384:   {9, ""},
	hsm.HMAC512:   {9, ""},
	hsm.MLDSA44:   {9, "\x06\x09\x60\x86\x48\x01\x65\x03\x04\x03\x11"},
	hsm.MLDSA65:   {9, "\x06\x09\x60\x86\x48\x01\x65\x03\x04\x03\x12"},
	hsm.MLDSA87:   {9, "\x06\x09\x60\x86\x48\x01\x65\x03\x04\x03\x13"},
}

type keyTypeInfo struct {
	minVersion uint64 // the command version that introduced the type
	oid        string // of an ECDSA key's curve or of ML-DSA's parameter set, with its tag and length
}

// SupportsKeyType reports whether commands may name a key type at the cluster's command version.
func SupportsKeyType(v *View, keyType hsm.KeyType) bool {
	row, ok := keyTypes[keyType]
	return ok && row.minVersion <= v.clusterVersion()
}

// KeyTypeSince returns the command version that introduced a key type, or 0 for an unknown type.
func KeyTypeSince(keyType hsm.KeyType) uint64 { return keyTypes[keyType].minVersion }

// countKeyTypes returns how many key types there are at the cluster's command version.
func countKeyTypes(v *View) int {
	count := 0
	for keyType := range keyTypes {
		if SupportsKeyType(v, keyType) {
			count++
		}
	}
	return count
}
