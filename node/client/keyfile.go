package client

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// ParseKey parses a PEM-encoded private key for use as [Config].Key. It accepts SEC 1 and unencrypted PKCS #8,
// which "nodectl client new" writes if there is no passphrase. The key must be Ed25519 or ECDSA P-256.
// Certificates, public keys and surrounding text are ignored. Errors contain no part of the key.
func ParseKey(content []byte) (crypto.Signer, error) {
	content = bytes.Clone(content)
	defer func() { clear(content) }()
	content = textfile.Plain(content) // removes a byte-order mark and converts UTF-16
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, fmt.Errorf("client: not a private key: %w", err)
	}

	var private *pem.Block
	for _, block := range file.Blocks {
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		defer clear(block.Bytes)
		if private != nil {
			return nil, errors.New("client: found several private keys: put the one to use in a separate file")
		}
		private = block
	}
	switch {
	case len(file.Blocks) == 0:
		return nil, errors.New("client: not a private key: no PEM data found")
	case private == nil:
		return nil, fmt.Errorf("client: not a private key, but %s", file.DescribeTypes())
	}

	key, err := parsePrivate(private)
	if err != nil {
		return nil, err
	}
	what := fmt.Sprintf("%T", key)
	switch key := key.(type) {
	case ed25519.PrivateKey:
		return key, nil
	case *ecdsa.PrivateKey:
		if key.Curve == elliptic.P256() {
			return key, nil
		}
		what = "ECDSA " + key.Curve.Params().Name
	case *rsa.PrivateKey:
		what = "RSA"
	}
	return nil, cause.AuthKeyUnsupported.New("client: an authentication key must be Ed25519 or ECDSA P-256, not %s",
		what)
}

func parsePrivate(block *pem.Block) (key any, err error) {
	switch {
	case block.Headers["DEK-Info"] != "" || block.Type == "ENCRYPTED PRIVATE KEY":
		return nil, fmt.Errorf(
			"client: the private key is encrypted (%s): decrypt it with openssl pkey -in FILE -out NEW",
			block.Type)
	case block.Type == "PRIVATE KEY":
		key, err = x509.ParsePKCS8PrivateKey(block.Bytes)
	case block.Type == "EC PRIVATE KEY":
		key, err = x509.ParseECPrivateKey(block.Bytes)
	case block.Type == "RSA PRIVATE KEY":
		key, err = x509.ParsePKCS1PrivateKey(block.Bytes)
	case block.Type == "OPENSSH PRIVATE KEY":
		return nil, errors.New("client: the OPENSSH PRIVATE KEY format is not supported: copy the file, " +
			"and convert the copy with ssh-keygen -p -m PKCS8 -f COPY")
	default:
		return nil, fmt.Errorf("client: unsupported private key format (%.40s): "+
			"convert it with openssl pkey -in FILE -out NEW", block.Type)
	}
	if err != nil {
		return nil, errors.New("client: cannot parse the private key: the " + block.Type + " is damaged: " +
			"restore the key file from a good copy")
	}
	return key, nil
}
