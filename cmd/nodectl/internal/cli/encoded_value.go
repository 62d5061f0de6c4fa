package cli

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// versionPrefix matches the start of a value that names its key version, as the values of Vault's Transit API do. See
// "Vault's ciphertexts and signatures" in docs/format.md.
var versionPrefix = regexp.MustCompile(`^vault:v([1-9][0-9]{0,8}):`)

// fromBase64URL converts base64url, which JSON Web Signature uses, to the standard alphabet.
var fromBase64URL = strings.NewReplacer("-", "+", "_", "/")

// EncodeValue returns a line of text that holds a value and the key version that produced it.
func EncodeValue(value []byte, version uint32) []byte {
	return fmt.Appendf(nil, "vault:v%d:%s\n", version, base64.StdEncoding.EncodeToString(value))
}

// DecodeValue returns the value in a file that is binary, hexadecimal, base64, or in the format of [EncodeValue]. The
// version is 0 unless the file names it.
//
// Use it only for a value that cryptography then verifies, such as a signature or a ciphertext, and never for a key.
func DecodeValue(content []byte) (value []byte, version uint32) {
	text := strings.Join(strings.Fields(string(textfile.Plain(bytes.Clone(content)))), "")
	if value, err := hex.DecodeString(text); err == nil {
		return value, 0
	}
	if prefix := versionPrefix.FindStringSubmatch(text); prefix != nil {
		number, _ := strconv.ParseUint(prefix[1], 10, 32) // nine digits cannot overflow
		text, version = text[len(prefix[0]):], uint32(number)
	}
	text = fromBase64URL.Replace(strings.TrimRight(text, "="))
	if value, err := base64.RawStdEncoding.DecodeString(text); err == nil {
		return value, version
	}
	return content, 0
}

// ReadCiphertext reads a file for nodectl key decrypt, and decodes it with [DecodeValue].
func (a *App) ReadCiphertext(ctx context.Context, path string) (ciphertext []byte, version uint32, err error) {
	// Hexadecimal in UTF-16 takes four bytes for each byte, and line ends add to that.
	const maxFileSize = 5 * api.MaxCiphertext
	content, err := a.ReadInput(ctx, path, maxFileSize,
		"specify a file written by nodectl key encrypt, whose output is never this large")
	if bytes.Contains(content, []byte(":WithContext1")) {
		return nil, 0, fmt.Errorf("%s is bound to a context, so only Vault's Transit API decrypts it", path)
	}
	ciphertext, version = DecodeValue(content)
	return ciphertext, version, err
}

// WithVersion returns the key reference ref with the given version, unless that is 0 or ref specifies a version
// itself. The user's version takes precedence, because an imported key may have been given other numbers.
func WithVersion(ref string, version uint32) string {
	if version == 0 || strings.Contains(ref, "@") {
		return ref
	}
	return fmt.Sprintf("%s@%d", ref, version)
}
