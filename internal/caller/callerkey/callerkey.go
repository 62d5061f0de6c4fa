// Package callerkey reads the key files of callers, that is, of operators and clients. [Parse] reads a private key,
// which may be encrypted with a passphrase, [ParsePublic] reads a public key, and [OpenAgentKey] opens a key in
// ssh-agent. docs/format.md describes the files.
package callerkey

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxSize is the maximum size of a key file in bytes.
const MaxSize = 64 << 10

const ageHeader = "age-encryption.org/v1\n" // the first line of an age file without ASCII armour

func isArmoured(content []byte) bool { return bytes.HasPrefix(content, []byte(armor.Header)) }

// IsAgeEncrypted reports whether content starts like a file that is encrypted with age, in binary or armoured form.
func IsAgeEncrypted(content []byte) bool {
	return isArmoured(content) || bytes.HasPrefix(content, []byte(ageHeader))
}

// IsVisiblyEncrypted reports whether a key file is encrypted with age, or contains PEM private keys that are all
// marked as encrypted. It returns false for an OpenSSH key, whose PEM block has no such mark.
func IsVisiblyEncrypted(content []byte) bool {
	text := textfile.Plain(bytes.Clone(content)) // converts to UTF-8 without a byte-order mark
	defer secret.Wipe(text)
	if IsAgeEncrypted(text) {
		return true
	}
	file, err := textfile.Blocks(text)
	if err != nil {
		return false
	}
	encrypted := false
	for _, block := range file.Blocks {
		if strings.HasSuffix(block.Type, "PRIVATE KEY") {
			// The header DEK-Info marks OpenSSL's legacy PEM encryption.
			encrypted = block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != ""
			if !encrypted {
				return false
			}
		}
	}
	return encrypted
}

// DecryptIfNeeded returns the text of a key file, and decrypts it if it is in the age format, which nodectl writes.
// It takes ownership of content. The caller must wipe the result.
func DecryptIfNeeded(content []byte, passphrases func() ([]string, error)) ([]byte, error) {
	content = textfile.Plain(content)
	if !IsAgeEncrypted(content) {
		return content, nil
	}
	defer secret.Wipe(content)
	if err := fipsmode.Check("an encrypted key file", "ChaCha20-Poly1305"); err != nil {
		return nil, err
	}
	return privatekey.TryPassphrases(passphrases, func(p string) ([]byte, error) { return decrypt(content, p) })
}

func decrypt(content []byte, passphrase string) ([]byte, error) {
	identity, err := age.NewScryptIdentity(passphrase)
	if err != nil {
		return nil, err
	}
	var sealed io.Reader = bytes.NewReader(content)
	if isArmoured(content) {
		sealed = armor.NewReader(sealed)
	}
	r, err := age.Decrypt(sealed, identity)
	if err != nil {
		return nil, ErrPassphrase
	}
	return io.ReadAll(io.LimitReader(r, MaxSize))
}

// FetchPassphrases returns the passphrase from source, followed by its [secret.Alternatives]: the forms with white
// space or a byte-order mark that an older release may have used. The results are strings, which cannot be wiped,
// because package age requires strings.
func FetchPassphrases(ctx context.Context, source secret.Source) ([]string, error) {
	passphrase, err := source(ctx)
	if err != nil {
		return nil, err
	}
	defer passphrase.Wipe()
	if passphrase.Len() == 0 {
		return nil, errors.New("the passphrase is empty")
	}
	var all []string
	for _, form := range append([]*secret.Bytes{passphrase}, secret.Alternatives(passphrase)...) {
		form.With(func(p []byte) { all = append(all, string(p)) })
	}
	return all, nil
}
