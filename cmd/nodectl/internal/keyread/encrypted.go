package keyread

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"

	"github.com/youmark/pkcs8"
	"golang.org/x/crypto/ssh"
	"software.sslmate.com/src/go-pkcs12"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrPassphrase means that a passphrase does not open a file.
var ErrPassphrase = errors.New("the passphrase is wrong, or the file is damaged")

// unlock tries each spelling of the passphrase.
func unlock(o Options, open func(passphrase string) (*File, error)) (*File, error) {
	all, err := o.Passphrases()
	if err != nil {
		return nil, fmt.Errorf("it is encrypted: %w", err)
	}
	for _, passphrase := range all {
		if f, err := open(passphrase); !errors.Is(err, ErrPassphrase) {
			return f, err
		}
	}
	return nil, ErrPassphrase
}

// damagedIfPanic is deferred around libraries that pass a ciphertext of any length to a block cipher.
func damagedIfPanic(err *error) {
	if recover() != nil {
		*err = errors.New("the file is damaged")
	}
}

func fromEncryptedPKCS8(der []byte, o Options) (*File, error) {
	return unlock(o, func(passphrase string) (_ *File, err error) {
		defer damagedIfPanic(&err)
		key, _, err := pkcs8.ParsePrivateKey(der, []byte(passphrase))
		switch {
		case err == nil:
			return one("encrypted PKCS #8", key)
		case strings.Contains(err.Error(), "incorrect password"): // the library has no values for its errors
			return nil, fmt.Errorf("%w, or its key is of a kind that is not read here: pipe one of ML-DSA through openssl pkey", ErrPassphrase)
		}
		return nil, fmt.Errorf("its encryption is not supported (%v): pipe it through openssl pkey, and give - as the file", err)
	})
}

// fromEncryptedPEM reads what OpenSSL wrote before version 1.0, and with -traditional still does.
func fromEncryptedPEM(block *pem.Block, o Options) (*File, error) {
	return unlock(o, func(passphrase string) (*File, error) {
		//lint:ignore SA1019 people have such files
		der, err := x509.DecryptPEMBlock(block, []byte(passphrase))
		if err != nil && !errors.Is(err, x509.IncorrectPasswordError) {
			return nil, err
		}
		defer secret.Wipe(der)
		f, err := fromDER(der, o)
		if errors.Is(err, ErrUnknown) { // the padding is right by chance for one wrong passphrase in 256
			return nil, ErrPassphrase
		}
		return f, err
	})
}

func fromOpenSSH(block *pem.Block, o Options) (*File, error) {
	text := pem.EncodeToMemory(block)
	defer secret.Wipe(text)
	result := func(key any, err error) (*File, error) {
		switch {
		case err == nil:
			return one("OpenSSH", key)
		case errors.Is(err, x509.IncorrectPasswordError):
			return nil, ErrPassphrase
		}
		return nil, fmt.Errorf("its key of OpenSSH cannot be read (%v): RSA, ECDSA and Ed25519 can, unless the key is in a FIDO token; "+
			"ssh-keygen -p -Z aes256-ctr changes its cipher", err)
	}
	key, err := ssh.ParseRawPrivateKey(text)
	if !errors.As(err, new(*ssh.PassphraseMissingError)) {
		return result(key, err)
	}
	return unlock(o, func(passphrase string) (*File, error) {
		return result(ssh.ParseRawPrivateKeyWithPassphrase(text, []byte(passphrase)))
	})
}

func fromPKCS12(der []byte, o Options) (*File, error) {
	open := func(passphrase string) (_ *File, err error) {
		defer damagedIfPanic(&err)
		key, first, others, err := pkcs12.DecodeChain(der, passphrase)
		if errors.Is(err, pkcs12.ErrIncorrectPassword) || errors.Is(err, pkcs12.ErrDecryption) {
			return nil, ErrPassphrase
		}
		if err != nil {
			return nil, fmt.Errorf("it is PKCS #12, and cannot be read (%.200v): pipe it through openssl pkcs12 -nodes, and give - as the file", err)
		}
		f, err := one("PKCS #12", key)
		if err == nil {
			f.Certificates = append([]*x509.Certificate{first}, others...)
		}
		return f, err
	}
	if f, err := open(""); !errors.Is(err, ErrPassphrase) {
		return f, err
	}
	return unlock(o, open)
}
