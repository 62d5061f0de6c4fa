package transit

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

// scheme holds the signature parameters of a sign or verify request.
type scheme struct {
	hashName   string
	hash       crypto.Hash // 0 if hashName is not in hashes
	hashSource hashSource
	prehashed  bool   // the input is already a digest
	padding    string // the RSA padding: "pss", "pkcs1v15", or "" if unspecified
	salt       int    // the PSS salt length in bytes, or a PSSSaltLength constant of crypto/rsa
	jws        bool   // use the JSON Web Signature format: URL-safe base64, with ECDSA's r and s concatenated
}

const defaultHash = "sha2-256"

// hashSource is the part of a sign or verify request that names its hash algorithm.
type hashSource int

const (
	hashUnnamed      hashSource = iota
	hashNamed                   // in the path, or in a field that OpenBao reads too
	hashOnlyOldField            // only in "algorithm", which OpenBao ignores unless hash_algorithm is empty
)

func (q *request) hashSource() hashSource {
	switch {
	case q.pathValue("{hash}") != "" || q.fields.hasText("hash_algorithm"):
		return hashNamed
	case !q.fields.hasText("algorithm"):
		return hashUnnamed
	case q.fields.has("hash_algorithm") || q.fields.text("algorithm") == defaultHash:
		return hashNamed
	}
	return hashOnlyOldField
}

var hashes = map[string]crypto.Hash{
	"sha2-224": crypto.SHA224, "sha2-256": crypto.SHA256, "sha2-384": crypto.SHA384, "sha2-512": crypto.SHA512,
	"sha3-224": crypto.SHA3_224, "sha3-256": crypto.SHA3_256, "sha3-384": crypto.SHA3_384, "sha3-512": crypto.SHA3_512,
}

// signedHashes lists the hash functions that are supported for RSA and ECDSA signatures.
var signedHashes = []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512}

// scheme returns the request's signature parameters. It accepts the unsupported hash "sha1", because Ed25519 and
// ML-DSA keys ignore the requested hash. For RSA and ECDSA keys, [scheme.digest] refuses it later.
func (q *request) scheme() (scheme, error) {
	s := scheme{
		hashName: q.hashName("hash_algorithm", "algorithm"), hashSource: q.hashSource(),
		prehashed: q.fields.flag("prehashed"),
		salt:      q.fields.number("salt_length"), jws: q.fields.text("marshaling_algorithm") == "jws",
	}
	if q.fields.has("signature_algorithm") {
		s.padding = q.fields.text("signature_algorithm")
	}
	s.hash = hashes[s.hashName]
	if s.hash == 0 && s.hashName != "sha1" {
		return s, s.invalidHashError()
	}
	return s, nil
}

func (s *scheme) invalidHashError() error {
	return keyError(
		"hash_algorithm: invalid hash algorithm %.40q: RSA and ECDSA keys require sha2-256, sha2-384 or sha2-512",
		s.hashName)
}

// hashName returns the hash algorithm from the path, or else from the first of the named fields that is set, or else
// the default. It warns about fields that conflict with the result.
func (q *request) hashName(names ...string) string {
	chosen := q.pathValue("{hash}")
	for _, name := range names {
		if text := q.fields.text(name); q.fields.has(name) && text != "" {
			chosen = cmp.Or(chosen, text)
			if text != chosen {
				q.warn("Endpoint ignored %s, because the request also specifies %.40s", name, chosen)
			}
		}
	}
	return cmp.Or(chosen, defaultHash)
}

// asSalt decodes a PSS salt length: a number of bytes, "auto" or "hash". Like Vault, it also accepts 0 and -1, the
// constants of crypto/rsa for those two words.
func asSalt(raw any) (any, error) {
	text, ok := scalarText(raw)
	text = strings.ToLower(text)
	switch {
	case ok && text == "", text == "auto":
		return rsa.PSSSaltLengthAuto, nil
	case text == "hash":
		return rsa.PSSSaltLengthEqualsHash, nil
	}
	length, err := strconv.Atoi(text)
	if err != nil || length < rsa.PSSSaltLengthEqualsHash {
		return nil, errors.New("must be auto, hash or a number of bytes")
	}
	return length, nil
}

// digest returns the bytes to sign or verify for an item, and the hash function that produced them. Ed25519 and ML-DSA
// sign the input itself, so their hash is 0.
//
// As in OpenBao, an absent input is an error in a batch, and otherwise the empty message. However, if the request has
// an ignored field, the client may have misspelt or misplaced "input", so an absent input is then an error too.
func (s *scheme) digest(q *request, item fields, keyType keytype.Type) ([]byte, crypto.Hash, error) {
	if item.mayBeMisplaced("input") || (q.fields.has("batch_input") && !item.has("input")) {
		return nil, 0, invalid("missing input")
	}
	input := item.data("input")
	if keyType.Family == keytype.MLDSA && s.prehashed {
		return nil, 0, keyError("prehashed: not supported for ML-DSA keys; send the whole message")
	}
	if keyType.SignsMessages() {
		if s.prehashed {
			q.warn("prehashed has no effect on an Ed25519 key: the input is treated as a message (pure Ed25519), " +
				"not as a digest (Ed25519ph); omit prehashed and send the whole message")
		}
		return input, 0, nil
	}
	if !slices.Contains(signedHashes, s.hash) {
		return nil, 0, s.invalidHashError()
	}
	if s.hashSource == hashOnlyOldField {
		return nil, 0, keyError("algorithm: Vault ignores this field for signatures, and uses %s: "+
			"send the hash in hash_algorithm", defaultHash)
	}
	if !s.prehashed {
		h := s.hash.New()
		h.Write(input)
		return h.Sum(nil), s.hash, nil
	}

	// An ECDSA signature does not identify its hash function, so by default the digest's length selects it.
	namesHash := s.hashSource != hashUnnamed || item.hasText("hash_algorithm") || item.hasText("algorithm")
	anyHash := keyType.Family == keytype.EC && !namesHash
	for _, h := range signedHashes {
		if len(input) == h.Size() && (anyHash || h == s.hash) {
			return input, h, nil
		}
	}
	return nil, 0, invalid("input: with prehashed, the %v digest must be %d bytes, not %d: "+
		"to send the message itself, omit prehashed",
		s.hash, s.hash.Size(), len(input))
}

func (s *scheme) encoding() *base64.Encoding {
	if s.jws {
		return base64.RawURLEncoding
	}
	return base64.StdEncoding
}
