// Package callerkey reads the key files of callers, that is, of operators and clients. [Parse] reads a private key,
// which may be encrypted with a passphrase, [ParsePublic] reads a public key, and [OpenAgentKey] opens a key in
// ssh-agent. docs/format.md describes the files. Its API may change in any release.
package callerkey

import (
	"bytes"
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// MaxSize is the maximum size of a key file in bytes.
const MaxSize = 64 << 10

const (
	ageHeader    = "age-encryption.org/v1\n" // the first line of an age file without ASCII armour
	ageBlockType = "AGE ENCRYPTED FILE"
)

// otherKey matches the start of a private key that is not inside an age file.
var otherKey = regexp.MustCompile(`PRIVATE KEY-----|(?i:AGE-SECRET-KEY-1)[0-9A-Za-z]{58}`)

// IsAgeEncrypted reports whether content is a file that is encrypted with age, in binary or armoured form. The armour
// may have any text around it, except for another key, which takes precedence.
func IsAgeEncrypted(content []byte) bool {
	isArmoured := bytes.Contains(content, []byte(armor.Header)) && !otherKey.Match(content)
	return isArmoured || bytes.HasPrefix(content, []byte(ageHeader))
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
	sealed, err := removeArmour(content)
	if err != nil {
		return nil, err
	}
	if !bytes.HasPrefix(sealed, []byte(ageHeader+"-> scrypt ")) {
		return nil, hints.Wrap("if it is encrypted to an age recipient, decrypt it first with age -d -i IDENTITY",
			errors.New("the file is not encrypted with a passphrase, or is damaged"))
	}
	return privatekey.TryPassphrases(passphrases, func(p string) ([]byte, error) { return decrypt(sealed, p) })
}

// removeArmour returns the binary form of an age file, and may overwrite content. Unlike age's own reader, it accepts
// the changes that editors, mail programs and password managers make to a PEM file.
func removeArmour(content []byte) ([]byte, error) {
	if bytes.HasPrefix(content, []byte(ageHeader)) {
		return content, nil
	}
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, damagedErr(err)
	}
	blocks := slices.DeleteFunc(file.Blocks, func(b *pem.Block) bool { return b.Type != ageBlockType })
	switch len(blocks) {
	case 0:
		return nil, damagedErr(errors.New("there is other text in front of BEGIN on the same line"))
	case 1:
		return blocks[0].Bytes, nil
	}
	return nil, hints.Wrap("save each key in a separate file", errors.New("the file contains several encrypted keys"))
}

func damagedErr(cause error) error {
	return hints.Wrap("copy the file again, with all its lines, or use another copy",
		fmt.Errorf("the encrypted key is damaged: %w", cause))
}

func decrypt(sealed []byte, passphrase string) ([]byte, error) {
	identity, err := age.NewScryptIdentity(passphrase)
	if err != nil {
		return nil, err
	}
	r, err := age.Decrypt(bytes.NewReader(sealed), identity)
	if errors.As(err, new(*age.NoIdentityMatchError)) {
		return nil, ErrPassphrase
	} else if err != nil {
		return nil, damagedErr(err)
	}
	plain, err := io.ReadAll(io.LimitReader(r, MaxSize))
	if err != nil {
		secret.Wipe(plain)
		return nil, damagedErr(err)
	}
	return plain, nil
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
