package verify

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A KeyVersionSet summarises a collection of key versions as one digest. The zero value is an empty
// set.
//
// It is used when a cluster is rebuilt from a backup. The plan for the rebuild contains the digest
// of the versions in the backup, and each approver compares it with the digest of the versions that
// the new cluster has imported. The digest is part of the signed plan, so its format must not
// change. See "Plan and journal" in node/operator/DESIGN.md.
type KeyVersionSet struct {
	hashes [][sha256.Size]byte // one for each version
}

// Add adds a version of key to the set. It does not detect duplicates.
//
// The version's hash covers its name, number and state, and the settings that determine who may use
// the key and for what. Two values identify the key material. One is version.Imported, which in a
// rebuild is the hash of the wrapped key that was imported. The other is the public key, if there is one.
func (s *KeyVersionSet) Add(key *api.Key, version *api.KeyVersion) {
	text := fmt.Appendf(nil, "%q %q %d %t %q %d %q %q %x",
		key.Name, key.Type, wire.VerbSet(key.Usage), key.Legacy, slices.Sorted(slices.Values(key.Clients)),
		version.Number, version.State, version.Imported, version.Public)
	s.hashes = append(s.hashes, sha256.Sum256(text))
}

// Len returns the number of versions that have been added.
func (s *KeyVersionSet) Len() int { return len(s.hashes) }

// Digest returns the SHA-256 of the versions' hashes, in hexadecimal. It sorts the hashes first, so
// the result does not depend on the order in which the versions were added.
func (s *KeyVersionSet) Digest() string {
	slices.SortFunc(s.hashes, func(a, b [sha256.Size]byte) int { return bytes.Compare(a[:], b[:]) })
	digest := sha256.New()
	for _, hash := range s.hashes {
		digest.Write(hash[:])
	}
	return hex.EncodeToString(digest.Sum(nil))
}
