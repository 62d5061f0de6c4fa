package transit

import (
	"encoding/base64"
	"regexp"
	"strconv"
	"strings"
)

// Vault represents ciphertexts, signatures and HMACs as "vault:vN:" followed by base64, where N is the key version.
// See "Vault's ciphertexts and signatures" in docs/format.md.

var versionPrefix = regexp.MustCompile(`^vault:v[1-9][0-9]{0,9}:`)

// encoded is binary data in a response. Its base64 encoding is deferred until the response is written.
type encoded struct {
	version  uint32 // 0 for a plaintext, which has no prefix
	content  []byte
	encoding *base64.Encoding
}

// encode pairs a ciphertext, signature or HMAC with the key version that produced it.
func encode(version uint32, content []byte, encoding *base64.Encoding) encoded {
	return encoded{version, content, encoding}
}

func (e encoded) appendTo(text []byte) []byte {
	if e.version > 0 {
		text = append(text, "vault:v"...)
		text = strconv.AppendUint(text, uint64(e.version), 10)
		text = append(text, ':')
	}
	return e.encoding.AppendEncode(text, e.content)
}

func (e encoded) MarshalText() ([]byte, error) { return e.appendTo(nil), nil }

// decode parses a value that was produced by encode or by Vault itself. kind, such as "ciphertext", names the value in
// error messages.
func decode(kind, text string, encoding *base64.Encoding) (version uint32, content []byte, err error) {
	const maxPrefixLen = len("vault:v4294967295:")
	if !versionPrefix.MatchString(text[:min(len(text), maxPrefixLen)]) {
		return 0, nil, invalid("invalid %s: no prefix: expected vault:vN: followed by base64", kind)
	}
	digits, rest, _ := strings.Cut(text[len("vault:v"):], ":")
	number, err := strconv.ParseUint(digits, 10, 32)
	if err != nil {
		return 0, nil, invalid("invalid %s: version %s is too new: no key has that many versions, "+
			"so the value is damaged", kind, digits)
	}
	if content, err = encoding.DecodeString(rest); err != nil {
		return 0, nil, invalid("invalid %s: could not decode base64: %v", kind, err)
	}
	return uint32(number), content, nil
}
