package vault

import (
	"cmp"
	"crypto"
	"crypto/rsa"
	_ "crypto/sha3" // for crypto.Hash.New
	"encoding/base64"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// scheme says how inputs are signed or verified.
type scheme struct {
	hashName  string
	hash      crypto.Hash // 0 for sha1 and none
	prehashed bool
	padding   string // of RSA: pss, pkcs1v15, or empty where the client names none
	salt      int    // of PSS: a length, or a constant of crypto/rsa
	jws       bool   // ECDSA's r and s one after the other, in the base64 of URLs
}

const defaultHash = "sha2-256"

var hashes = map[string]crypto.Hash{
	"sha2-224": crypto.SHA224, "sha2-256": crypto.SHA256, "sha2-384": crypto.SHA384, "sha2-512": crypto.SHA512,
	"sha3-224": crypto.SHA3_224, "sha3-256": crypto.SHA3_256, "sha3-384": crypto.SHA3_384, "sha3-512": crypto.SHA3_512,
}

// signedHashes are those whose digests RSA and ECDSA keys sign.
var signedHashes = []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512}

func (q *request) scheme() (scheme, error) {
	s := scheme{
		hashName: q.hashName("hash_algorithm", "algorithm"), prehashed: q.fields.flag("prehashed"),
		salt: q.fields.number("salt_length"), jws: q.fields.text("marshaling_algorithm") == "jws",
	}
	if q.fields.has("signature_algorithm") {
		s.padding = q.fields.text("signature_algorithm")
	}
	if s.hash = hashes[s.hashName]; s.hash == 0 && s.hashName != "sha1" {
		return s, s.invalidHashError()
	}
	return s, nil
}

func (s *scheme) invalidHashError() error {
	return keyError("hash_algorithm: invalid hash algorithm %.40q: RSA and ECDSA keys sign with sha2-256, sha2-384 or sha2-512 here", s.hashName)
}

// hashName returns the hash that the path names, or else the first of these fields that names one.
func (q *request) hashName(names ...string) string {
	chosen := q.pathValue("{hash}")
	for _, name := range names {
		if text := q.fields.text(name); q.fields.has(name) && text != "" {
			if chosen = cmp.Or(chosen, text); chosen != text {
				q.warn("Endpoint ignored %s, because the request also names %.40s", name, chosen)
			}
		}
	}
	return cmp.Or(chosen, defaultHash)
}

// asSalt is the length of a salt, or a constant of crypto/rsa. Vault takes those as numbers too.
func asSalt(raw any) (any, error) {
	text, ok := scalar(raw)
	switch text = strings.ToLower(text); {
	case ok && text == "", text == "auto":
		return rsa.PSSSaltLengthAuto, nil
	case text == "hash":
		return rsa.PSSSaltLengthEqualsHash, nil
	}
	length, err := strconv.Atoi(text)
	if err != nil || length < rsa.PSSSaltLengthEqualsHash {
		return nil, errors.New("want auto, hash or a number of bytes")
	}
	return length, nil
}

// digest returns what the key signs of an item's input, and the hash that made it. For Ed25519
// and ML-DSA that is the input itself, and no hash. A missing input is the empty message.
func (s *scheme) digest(q *request, item fields, keyType keytype.Type) ([]byte, crypto.Hash, error) {
	if item.mayBeMisplaced("input") {
		return nil, 0, invalid("missing input")
	}
	input := item.data("input")
	if keyType.Family == keytype.MLDSA && s.prehashed {
		return nil, 0, keyError("prehashed: an ML-DSA key signs the message itself here")
	}
	if keyType.SignsMessages() {
		if s.prehashed {
			q.warn("prehashed has no effect on an Ed25519 key: the input is the message of pure Ed25519, not the digest of Ed25519ph")
		}
		return input, 0, nil
	}
	if !slices.Contains(signedHashes, s.hash) {
		return nil, 0, s.invalidHashError()
	}
	if !s.prehashed {
		h := s.hash.New()
		h.Write(input)
		return h.Sum(nil), s.hash, nil
	}
	anyHash := keyType.Family == keytype.EC // its signature does not depend on the name of the hash
	for _, h := range signedHashes {
		if len(input) == h.Size() && (anyHash || h == s.hash) {
			return input, h, nil
		}
	}
	return nil, 0, invalid("input: prehashed is set, and a digest of %v has %d bytes, not %d", s.hash, s.hash.Size(), len(input))
}

func (s *scheme) encoding() *base64.Encoding {
	if s.jws {
		return base64.RawURLEncoding
	}
	return base64.StdEncoding
}
