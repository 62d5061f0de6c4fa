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

// KeyVersionSet collects key versions, so that those of a cluster can be compared with those of a backup. It covers what
// decides who can use which key, and for what.
type KeyVersionSet struct{ hashes [][sha256.Size]byte }

// Add adds a version. The key in it is identified by the hash of the imported blob, and by its public key.
func (s *KeyVersionSet) Add(key *api.Key, v *api.KeyVersion) {
	s.hashes = append(s.hashes, sha256.Sum256(fmt.Appendf(nil, "%q %q %d %t %q %d %q %q %x",
		key.Name, key.Type, wire.VerbSet(key.Usage), key.Legacy, slices.Sorted(slices.Values(key.Clients)),
		v.Number, v.State, v.Imported, v.Public)))
}

// Len returns the number of versions.
func (s *KeyVersionSet) Len() int { return len(s.hashes) }

// Digest does not depend on the order in which the versions were added.
func (s *KeyVersionSet) Digest() string {
	slices.SortFunc(s.hashes, func(a, b [sha256.Size]byte) int { return bytes.Compare(a[:], b[:]) })
	digest := sha256.New()
	for _, hash := range s.hashes {
		digest.Write(hash[:])
	}
	return hex.EncodeToString(digest.Sum(nil))
}
