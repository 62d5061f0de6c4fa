// Package callerkey reads the key files of operators and clients: the private ones, which may be
// encrypted with a passphrase, and the public ones. docs/format.md describes them.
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
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxSize bounds a key file, in bytes.
const MaxSize = 64 << 10

const ageHeader = "age-encryption.org/v1\n" // of a file that is not armoured

func isArmoured(content []byte) bool { return bytes.HasPrefix(content, []byte(armor.Header)) }

// IsAgeEncrypted tells whether a key file takes a passphrase.
func IsAgeEncrypted(content []byte) bool {
	return isArmoured(content) || bytes.HasPrefix(content, []byte(ageHeader))
}

// IsVisiblyEncrypted tells whether a key file takes a passphrase, whichever program has encrypted it. It returns
// false for a key of ssh-keygen, which does not show it.
func IsVisiblyEncrypted(content []byte) bool {
	text := textfile.Plain(bytes.Clone(content))
	defer secret.Wipe(text)
	if IsAgeEncrypted(text) {
		return true
	}
	file, err := textfile.Blocks(text)
	encrypted := false
	for _, block := range file.Blocks {
		if strings.HasSuffix(block.Type, "PRIVATE KEY") {
			if encrypted = block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != ""; !encrypted {
				return false
			}
		}
	}
	return err == nil && encrypted
}

// DecryptIfNeeded returns the content of a key file as plain text, decrypted if nodectl or age has encrypted it.
// It takes over content. The caller wipes the result.
func DecryptIfNeeded(content []byte, passphrases func() ([]string, error)) ([]byte, error) {
	content = textfile.Plain(content)
	if !IsAgeEncrypted(content) {
		return content, nil
	}
	defer secret.Wipe(content)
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

// FetchPassphrases fetches a passphrase, and what else its file may stand for: see [secret.Alternatives]. Age
// needs them as strings, which cannot be wiped.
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
