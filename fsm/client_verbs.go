package fsm

import (
	"math/bits"
	"slices"
	"strings"
)

// Verbs is a bit set of actions. It specifies what a client is permitted to do ([Client.Verbs]), and
// which operations a key may be used for ([Key.Usage]).
type Verbs uint32

// The individual verbs. Their values are stored in the replicated state and must not change.
const (
	Create   Verbs = 1 << iota // create a key
	Sign                       // sign with a key
	Verify                     // verify a signature
	Encrypt                    // encrypt with a key
	Decrypt                    // decrypt with a key
	Derive                     // derive a shared secret (ECDH)
	MAC                        // compute a message authentication code
	Rotate                     // add a new version to a key
	Manage                     // administer a key, for example enable, disable, delete or label it
	List                       // list keys and read their public keys
	Random                     // obtain random bytes from a device
	verbsEnd                   // the first unused bit

	// AllVerbs is the set of all verbs.
	AllVerbs = verbsEnd - 1
	// KeyVerbs is the set of cryptographic operations, the only verbs that a key's usage can contain.
	KeyVerbs = Sign | Verify | Encrypt | Decrypt | Derive | MAC
)

// verbNames[i] is the name of the verb 1<<i.
var verbNames = [...]string{
	"create", "sign", "verify", "encrypt", "decrypt", "derive", "mac", "rotate", "manage", "list", "random",
}

// String returns the names of the verbs in v, separated by commas.
func (v Verbs) String() string { return strings.Join(v.Names(), ",") }

// Names returns the names of the verbs in v, in the order in which the constants are declared. It
// ignores unknown bits.
func (v Verbs) Names() []string {
	names := make([]string, 0, bits.OnesCount32(uint32(v)))
	for i, name := range verbNames {
		if v&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return names
}

// ParseVerbs returns the set of verbs with the given names. It is the inverse of [Verbs.Names], and
// returns an [Error] if a name is unknown.
func ParseVerbs(names []string) (Verbs, error) {
	var verbs Verbs
	for _, name := range names {
		i := slices.Index(verbNames[:], name)
		if i < 0 {
			return 0, refuse(BadRequest, "unknown verb %.40q: must be one of %s", name, AllVerbs)
		}
		verbs |= 1 << i
	}
	return verbs, nil
}

// isSubsetOf reports whether every verb in v is also in other.
func (v Verbs) isSubsetOf(other Verbs) bool { return v&^other == 0 }
