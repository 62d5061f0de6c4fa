package fsm

import (
	"iter"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// A key that serves two purposes can let a caller with one verb achieve what another verb is meant to
// control. This file defines those cases, and indexes the keys to which they apply.

// ImplyingVerbs returns the verbs with which a caller can achieve part of another verb on this key:
//
//   - [MAC], if an AES key also serves GCM. CMAC then confirms guesses of a plaintext.
//   - [Decrypt], if an RSA key also signs. PKCS #1 v1.5 decryption is an oracle for signatures.
//   - [Sign], if a legacy RSA key also decrypts. Signatures of unhashed data can be combined into a
//     decryption.
func (k *Key) ImplyingVerbs() Verbs {
	switch family := k.Type.Family(); {
	case family == hsm.FamilyAES && k.Usage&(Encrypt|Decrypt) != 0:
		return k.Usage & MAC
	case family != hsm.FamilyRSA || !(Sign | Decrypt).isSubsetOf(k.Usage):
		return 0
	case k.Legacy:
		return Sign | Decrypt
	}
	return Decrypt
}

// KeysWithImplyingVerb yields the keys whose [Key.ImplyingVerbs] include verb, whose names begin with
// prefix, and whose client list is empty or contains client. The keys without a client list come
// first. It includes deleted keys, and uses an index instead of scanning the other keys.
func (v *View) KeysWithImplyingVerb(verb Verbs, prefix string, client dkek.Fingerprint) iter.Seq[*Key] {
	return func(yield func(*Key) bool) {
		for _, listed := range []string{unrestricted, string(client[:])} {
			for key := range scanIndex[*Key](v, TableKeys, implyingVerbIndexPrefix(verb, listed), prefix) {
				if !strings.HasPrefix(key.Name, prefix) {
					break
				}
				if !yield(key) {
					return
				}
			}
		}
	}
}

// unrestricted takes the place of a client's fingerprint in the index entries of a key without a client list.
const unrestricted = ""

// implyingVerbIndexPrefixes returns the index prefixes under which key is listed: one for each of its
// implying verbs and each of its clients.
func implyingVerbIndexPrefixes(key *Key) (prefixes []string) {
	implying := key.ImplyingVerbs()
	for _, verb := range []Verbs{Sign, Decrypt, MAC} {
		if implying&verb == 0 {
			continue
		}
		if len(key.Policy.Clients) == 0 {
			prefixes = append(prefixes, implyingVerbIndexPrefix(verb, unrestricted))
		}
		for _, client := range key.Policy.Clients {
			prefixes = append(prefixes, implyingVerbIndexPrefix(verb, string(client[:])))
		}
	}
	return prefixes
}

// implyingVerbIndexPrefix returns the index prefix for a verb and a client's fingerprint. It includes the
// fingerprint's length, so that the start of a fingerprint cannot be mistaken for a key name.
func implyingVerbIndexPrefix(verb Verbs, client string) string {
	return indexKeysByImplyingVerb + string([]byte{byte(verb), byte(len(client))}) + client
}
