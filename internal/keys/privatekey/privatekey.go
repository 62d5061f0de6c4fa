// Package privatekey decrypts the private keys that openssl and ssh-keygen write, for callers' keys and for imports.
// It limits the memory and time that a file can ask for, and tells a wrong passphrase from an unsupported key.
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
)

// ErrPassphrase means that no passphrase fits.
var ErrPassphrase = errors.New("the passphrase does not open it, or the file is damaged")

var errScheme = errors.New("the ENCRYPTED PRIVATE KEY in it is damaged, or encrypted in a way that is not supported: " +
	"pipe it through openssl pkey -aes256 to convert it")

// PassphraseFunc returns the spellings of a passphrase. It is called only for a file that needs one.
type PassphraseFunc func() ([]string, error)

// TryPassphrases calls open with each spelling, until it returns something other than [ErrPassphrase].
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

// DecryptPEM decrypts a block with the header DEK-Info, as openssl -traditional writes it. The caller wipes the result.
func DecryptPEM(block *pem.Block, passphrases PassphraseFunc) ([]byte, error) {
	return TryPassphrases(passphrases, func(passphrase string) ([]byte, error) {
		//lint:ignore SA1019 people have such files
		plain, err := x509.DecryptPEMBlock(block, []byte(passphrase))
		if err != nil && !errors.Is(err, x509.IncorrectPasswordError) {
			return nil, errScheme
		}
		return extractKey(plain)
	})
}

// extractKey takes over a plaintext, and returns the key that it begins with. A key of any algorithm is a sequence that
// begins with a version. The padding proves less: it is right by chance for one wrong passphrase in 256.
func extractKey(plain []byte) ([]byte, error) {
	var key struct {
		Version int32
		Next    asn1.RawValue
	}
	padding, err := asn1.Unmarshal(plain, &key)
	if err != nil || key.Version != 0 && key.Version != 1 {
		secret.Wipe(plain)
		return nil, ErrPassphrase
	}
	secret.Wipe(padding)
	return plain[:len(plain)-len(padding)], nil
}

// ParseOpenSSH reads a key of ssh-keygen, encrypted or not. Package ssh limits the rounds, and names them.
func ParseOpenSSH(block *pem.Block, passphrases PassphraseFunc) (crypto.PrivateKey, error) {
	text := pem.EncodeToMemory(block)
	defer secret.Wipe(text)
	convert := func(key crypto.PrivateKey, err error) (crypto.PrivateKey, error) {
		switch edwards, isEdwards := key.(*ed25519.PrivateKey); {
		case errors.Is(err, x509.IncorrectPasswordError):
			return nil, ErrPassphrase
		case err != nil:
			return nil, fmt.Errorf("its key of OpenSSH cannot be read (%.100v): RSA, ECDSA and Ed25519 can, unless "+
				"the key is in a FIDO token; ssh-keygen -p -a 16 -Z aes256-ctr changes its rounds and cipher", err)
		case isEdwards:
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
