// Package privatekey decrypts private key files written by openssl and ssh-keygen. It is used both for the keys with
// which callers authenticate and for keys that are imported. It limits the memory and time that a file can consume,
// and distinguishes a wrong passphrase from an unsupported key.
//
// Start with [DecryptPKCS8], [DecryptPEM] or [ParseOpenSSH], depending on the file's format. Package
// node/cluster/keyread recognises and parses the formats that can be imported.
package privatekey

import (
	"crypto"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// ErrPassphrase means that none of the passphrases decrypts the file.
var ErrPassphrase = errors.New("the passphrase is wrong, or the file is damaged")

var errScheme = errors.New("the ENCRYPTED PRIVATE KEY block is damaged, or its encryption is not supported: " +
	"pipe it through openssl pkey -aes256 to convert it")

// PassphraseFunc returns the variants of a passphrase to try. It is called only for a file that needs a passphrase.
type PassphraseFunc func() ([]string, error)

// TryPassphrases calls open with each variant, and returns the first result other than [ErrPassphrase]. If there is
// none, it returns ErrPassphrase.
func TryPassphrases[T any](passphrases PassphraseFunc, open func(passphrase string) (T, error)) (none T, _ error) {
	all, err := passphrases()
	if err != nil {
		return none, err
	}
	for _, passphrase := range all {
		if opened, err := open(passphrase); !errors.Is(err, ErrPassphrase) {
			return opened, err
		}
	}
	return none, ErrPassphrase
}

// DecryptPEM decrypts a legacy PEM block with a DEK-Info header, as openssl writes with -traditional. The caller must
// wipe the result.
func DecryptPEM(block *pem.Block, passphrases PassphraseFunc) ([]byte, error) {
	if err := fipsmode.Check("a key with traditional PEM encryption", "MD5"); err != nil {
		return nil, err
	}
	return TryPassphrases(passphrases, func(passphrase string) ([]byte, error) {
		//lint:ignore SA1019 people have such files
		plain, err := x509.DecryptPEMBlock(block, []byte(passphrase))
		if err != nil && !errors.Is(err, x509.IncorrectPasswordError) {
			return nil, errScheme
		}
		return extractKey(plain) // after IncorrectPasswordError, plain is nil, which yields ErrPassphrase
	})
}

// extractKey returns the DER key at the start of plain and wipes the rest. If there is no key, it wipes all of plain
// and returns ErrPassphrase. A key of any algorithm is recognised as a sequence that starts with a version. Checking
// the padding would be less reliable, since one wrong passphrase in 256 yields valid padding.
func extractKey(plain []byte) ([]byte, error) {
	var key struct {
		Version int32
		Next    asn1.RawValue
	}
	padding, err := asn1.Unmarshal(plain, &key)
	if err != nil || (key.Version != 0 && key.Version != 1) {
		secret.Wipe(plain)
		return nil, ErrPassphrase
	}
	secret.Wipe(padding)
	return plain[:len(plain)-len(padding)], nil
}

// ParseOpenSSH parses a private key in OpenSSH format, decrypting it if necessary. Package ssh limits the rounds of
// key derivation itself, and includes their number in its error.
func ParseOpenSSH(block *pem.Block, passphrases PassphraseFunc) (crypto.PrivateKey, error) {
	text := pem.EncodeToMemory(block)
	defer secret.Wipe(text)
	convert := func(key crypto.PrivateKey, err error) (crypto.PrivateKey, error) {
		switch edwards, isEdwards := key.(*ed25519.PrivateKey); {
		case errors.Is(err, x509.IncorrectPasswordError):
			return nil, ErrPassphrase
		case err != nil:
			return nil, fmt.Errorf("cannot read the OpenSSH key (%.100v): the key must be RSA, ECDSA or Ed25519, "+
				"and not in a FIDO token; to change its rounds and cipher, run ssh-keygen -p -a 16 -Z aes256-ctr", err)
		case isEdwards: // package ssh returns a pointer, whereas the standard library expects a value
			return *edwards, nil
		}
		return key, nil
	}
	key, err := ssh.ParseRawPrivateKey(text)
	if !errors.As(err, new(*ssh.PassphraseMissingError)) {
		return convert(key, err)
	}
	return TryPassphrases(passphrases, func(passphrase string) (crypto.PrivateKey, error) {
		return convert(ssh.ParseRawPrivateKeyWithPassphrase(text, []byte(passphrase)))
	})
}
