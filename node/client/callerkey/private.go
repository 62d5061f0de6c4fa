package callerkey

import (
	"crypto"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/client"
)

// ErrPassphrase means that none of the passphrases decrypts the key.
var ErrPassphrase = privatekey.ErrPassphrase

// Parse parses the private key of an operator or a client. It accepts the formats of [client.ParseKey], the OpenSSH
// format, and keys that nodectl, openssl or ssh-keygen has encrypted. It calls passphrases only for an encrypted key,
// and wipes content.
func Parse(content []byte, passphrases func() ([]string, error)) (crypto.Signer, error) {
	content, err := DecryptIfNeeded(content, passphrases)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)

	// Detect a binary key file, which is a single ASN.1 SEQUENCE, so that the error can explain how to convert it.
	rest, err := asn1.Unmarshal(content, new(asn1.RawValue))
	if err == nil && len(rest) == 0 && content[0] == derSequenceTag {
		return nil, errors.New(
			"the file is DER or PKCS #12, not PEM: convert the key with openssl pkey -in FILE -out NEW")
	}

	// client.ParseKey reads only unencrypted PEM, so replace each private key block with its decrypted form.
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, err
	}
	for _, block := range file.Blocks {
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		defer secret.Wipe(block.Bytes)
		kind, der, err := decryptBlock(block, passphrases)
		if err != nil {
			return nil, err
		}
		defer secret.Wipe(der)
		if unsupported := privatekey.DescribeUnsupported(der); unsupported != "" {
			return nil, fmt.Errorf("an operator or client key must be Ed25519 or ECDSA P-256, not %s", unsupported)
		}
		*block = pem.Block{Type: kind, Bytes: der}
	}

	// Encode the decrypted blocks as PEM again. The buffer is grown by hand, so that each old copy can be wiped.
	var plain []byte
	defer func() { secret.Wipe(plain) }()
	for _, block := range file.Blocks {
		encoded := pem.EncodeToMemory(block)
		longer := slices.Concat(plain, encoded)
		secret.Wipe(plain)
		secret.Wipe(encoded)
		plain = longer
	}
	return client.ParseKey(plain)
}

// decryptBlock decrypts or converts a private key block if necessary, and returns a PEM type and DER bytes for
// [client.ParseKey].
func decryptBlock(block *pem.Block, passphrases privatekey.PassphraseFunc) (kind string, der []byte, err error) {
	switch {
	case block.Type == "ENCRYPTED PRIVATE KEY":
		der, err = privatekey.DecryptPKCS8(block.Bytes, passphrases)
	case block.Type == "OPENSSH PRIVATE KEY":
		var key crypto.PrivateKey
		if key, err = privatekey.ParseOpenSSH(block, passphrases); err == nil {
			der, err = x509.MarshalPKCS8PrivateKey(key)
		}
	case block.Headers["DEK-Info"] != "": // OpenSSL's legacy PEM encryption
		der, err = privatekey.DecryptPEM(block, passphrases)
		return block.Type, der, err
	default:
		return block.Type, block.Bytes, nil
	}
	return "PRIVATE KEY", der, err
}
