package fsm

import "github.com/keycustodian/keycustodian/hsm"

// keyTypes are the key types that commands may name. The state has this list of its own because two
// builds must accept the same commands: a row never changes, and a new one needs a new command version.
var keyTypes = map[hsm.KeyType]keyTypeRow{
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
}

type keyTypeRow struct {
	since    uint64 // the command version that introduced the type
	curveOID string // of an ECDSA key, with its tag and length
}

// HasKeyType reports whether commands may name a key type at the cluster's command version.
func HasKeyType(v *View, keyType hsm.KeyType) bool {
	row, ok := keyTypes[keyType]
	return ok && row.since <= v.version()
}

// countKeyTypes returns how many key types there are at the cluster's command version.
func countKeyTypes(v *View) int {
	count := 0
	for keyType := range keyTypes {
		if HasKeyType(v, keyType) {
			count++
		}
	}
	return count
}
