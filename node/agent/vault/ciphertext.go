package vault

import (
	"encoding/base64"
	"regexp"
	"strconv"
	"strings"
)

// The form of ciphertexts and signatures: docs/format.md, "Vault's ciphertexts and signatures".

var versionPrefix = regexp.MustCompile(`^vault:v[1-9][0-9]{0,9}:`)

// encoded is bytes in an answer. They are turned into base64 when the answer is written.
type encoded struct {
	version  uint32 // 0 for a plaintext, which has no prefix
	content  []byte
	encoding *base64.Encoding
}

// encode returns a ciphertext or signature with the version of the key that made it.
func encode(version uint32, content []byte, encoding *base64.Encoding) encoded {
	return encoded{version, content, encoding}
}

func (e encoded) appendTo(text []byte) []byte {
	if e.version > 0 {
		text = append(strconv.AppendUint(append(text, "vault:v"...), uint64(e.version), 10), ':')
	}
	return e.encoding.AppendEncode(text, e.content)
}

func (e encoded) MarshalText() ([]byte, error) { return e.appendTo(nil), nil }

// decode splits a text that encode, or a real Vault, has written.
func decode(what, text string, encoding *base64.Encoding) (version uint32, content []byte, err error) {
	if !versionPrefix.MatchString(text[:min(len(text), len("vault:v4294967295:"))]) {
		return 0, nil, invalid("invalid %s: no prefix: want vault:vN: and base64", what)
	}
	digits, rest, _ := strings.Cut(text[len("vault:v"):], ":")
	number, err := strconv.ParseUint(digits, 10, 32)
	if err != nil {
		return 0, nil, invalid("invalid %s: version %s is too new", what, digits)
	}
	if content, err = encoding.DecodeString(rest); err != nil {
		return 0, nil, invalid("invalid %s: could not decode base64: %v", what, err)
	}
	return uint32(number), content, nil
}
