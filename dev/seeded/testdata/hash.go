package maps

import (
	"internal/abi"
	"unsafe"
)

// stableHash is the same in every map and process. Addresses are not, so all keys that may contain one get the hash 0,
// and are stored in the order of their insertion. This matters for the children of a context, among others.
func stableHash(m *Map, typ *abi.MapType, key unsafe.Pointer, _ uintptr) uintptr {
	hash := typ.Hasher(key, 0) // panics if the key is not hashable
	if !typ.Key.Pointers() || typ.Key.Kind() == abi.String {
		return hash
	}
	if m.used > maxTableCapacity*3/4 { // a full table cannot be split if all hashes are equal
		fatal("dev/seeded: a map has too many keys with pointers")
	}
	return 0
}
