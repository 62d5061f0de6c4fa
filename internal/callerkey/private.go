package callerkey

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
	"github.com/keycustodian/keycustodian/internal/textfile"
	"github.com/keycustodian/keycustodian/node/client"
)

// ErrPassphrase means that no passphrase fits.
var ErrPassphrase = errors.New("the passphrase does not open it, or the file is damaged")

// Parse reads the key of an operator or a client: in the forms of [client.ParseKey], as ssh-keygen
// writes it, or encrypted by nodectl, openssl or ssh-keygen. It calls passphrases only for an
// encrypted key, and wipes content.
func Parse(content []byte, passphrases func() ([]string, error)) (crypto.Signer, error) {
	content, err := Open(content, passphrases)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	if rest, err := asn1.Unmarshal(content, new(asn1.RawValue)); err == nil && len(rest) == 0 && content[0] == sequence {
		return nil, errors.New("there is no PEM in it, but DER or PKCS #12: openssl pkey -in FILE -out NEW converts a key")
	}
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, err
	}
	for _, block := range file.Blocks {
		encrypted := block.Type == "ENCRYPTED PRIVATE KEY"
		if !encrypted && block.Headers["DEK-Info"] == "" && block.Type != "OPENSSH PRIVATE KEY" {
			continue
		}
		defer secret.Wipe(block.Bytes)
		decrypt := decryptOther
		if encrypted {
			decrypt = decryptPKCS8
		}
		der, err := []byte(nil), ErrPassphrase
		if block.Type == "OPENSSH PRIVATE KEY" { // which may be encrypted or not
			der, err = decrypt(block, "")
		}
		if errors.Is(err, ErrPassphrase) {
			der, err = withPassphrases(passphrases, func(passphrase string) ([]byte, error) { return decrypt(block, passphrase) })
		}
		if err != nil {
			return nil, err
		}
		defer secret.Wipe(der)
		*block = pem.Block{Type: "PRIVATE KEY", Bytes: der}
	}
	var plain []byte
	defer func() { secret.Wipe(plain) }()
	for _, block := range file.Blocks {
		encoded := pem.EncodeToMemory(block)
		longer := append(append(make([]byte, 0, len(plain)+len(encoded)), plain...), encoded...)
		secret.Wipe(plain)
		secret.Wipe(encoded)
		plain = longer
	}
	return client.ParseKey(plain)
}

// withPassphrases tries each passphrase until one fits.
func withPassphrases(passphrases func() ([]string, error), try func(passphrase string) ([]byte, error)) ([]byte, error) {
	all, err := passphrases()
	if err != nil {
		return nil, err
	}
	for _, passphrase := range all {
		plain, tried := try(passphrase)
		if !errors.Is(tried, ErrPassphrase) {
			return plain, tried
		}
	}
	return nil, ErrPassphrase
}

// decryptOther reads a key that ssh-keygen wrote, or one that openssl encrypted in the older way.
func decryptOther(block *pem.Block, passphrase string) ([]byte, error) {
	content := pem.EncodeToMemory(block)
	defer secret.Wipe(content)
	var key any
	var err error
	if passphrase == "" {
		key, err = ssh.ParseRawPrivateKey(content)
	} else {
		key, err = ssh.ParseRawPrivateKeyWithPassphrase(content, []byte(passphrase))
	}
	var missing *ssh.PassphraseMissingError
	switch {
	case errors.As(err, &missing) || errors.Is(err, x509.IncorrectPasswordError):
		return nil, ErrPassphrase
	case err != nil:
		return nil, fmt.Errorf("the %s in it cannot be read", block.Type)
	}
	if edwards, ok := key.(*ed25519.PrivateKey); ok {
		key = *edwards
	}
	return x509.MarshalPKCS8PrivateKey(key)
}
