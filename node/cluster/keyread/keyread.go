// Package keyread parses the private key files that other programs write: PEM, DER, PKCS #12, OpenSSH, exports from
// Vault, and raw symmetric keys. Errors never quote key material. Its API may change in any release.
//
// Start with [Read], which tries the formats in turn. A parser returns [ErrUnknownFormat] to pass the input on to
// the next parser. Any other error means that it recognised the format but could not read the key.
// In error messages, "it" is the file, which the caller names.
package keyread

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/asn1"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
)

// MaxFile is the maximum size of a key file, in bytes. It is enough for a Vault export of 1,000 RSA-4096 keys.
const MaxFile = 4 << 20

// ErrUnknownFormat means that a file is in none of the supported formats.
var ErrUnknownFormat = errors.New("unknown file format: expected a private key in PEM, DER or PKCS #12, " +
	"the JSON of a Vault export, or a wrapped key from sc-hsm-tool; for an AES or HMAC key, pass --type")

// ErrPassphrase means that the passphrase does not decrypt the file.
var ErrPassphrase = errors.New("the passphrase is wrong, or the file is damaged")

// File is the parsed content of a key file.
type File struct {
	Format string         // the format's name, for display
	Keys   []plainkey.Key // all of the same type; the caller must wipe them
	// Versions holds Vault's version number for each key, in ascending order. For other formats it is nil, and
	// there is exactly one key.
	Versions     []uint32
	Certificates []*x509.Certificate
	Warnings     []string // what is missing from the file or was skipped
}

// Options holds what the user has specified about a file.
type Options struct {
	// Type, if not empty, is the type that the key must have. It is required for a raw symmetric key.
	Type hsm.KeyType
	// Encoding is the encoding of a symmetric key, and requires Type. It may be empty only if the file is not text.
	Encoding Encoding
	// Passphrases returns the variants of the passphrase to try. It is called only for a file that needs one.
	Passphrases func() ([]string, error)
}

func (o Options) passphrases() ([]string, error) {
	all, err := o.Passphrases()
	if err != nil {
		return nil, fmt.Errorf("the key is encrypted: %w", err)
	}
	return all, nil
}

// Read detects the format of content and parses its keys. It does not modify content, which the caller must wipe.
func Read(content []byte, o Options) (f *File, err error) {
	secret.Do(func() { f, err = read(content, o) }) // wipes temporary copies of the key, where the build supports that
	if errors.Is(err, privatekey.ErrPassphrase) {
		return nil, ErrPassphrase
	}
	if err == nil && o.Type != "" && f.Keys[0].Type != o.Type {
		plainkey.Wipe(f.Keys...)
		return nil, fmt.Errorf("the key is of type %s, not %s as specified with --type", f.Keys[0].Type, o.Type)
	}
	return f, err
}

func read(content []byte, o Options) (*File, error) {
	if o.Encoding != "" {
		return fromSymmetric(content, o)
	}
	if f, err := fromDER(content, o); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}

	text := textfile.Plain(bytes.Clone(content)) // UTF-8 without a byte-order mark
	defer secret.Wipe(text)
	if f, err := fromVault(text, o.Type); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if f, err := fromPEM(text, o); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if o.Type.Symmetric() {
		return fromSymmetric(content, o)
	}
	return nil, ErrUnknownFormat
}

// singleKeyFile returns a File that holds one parsed private key.
func singleKeyFile(format string, private any) (*File, error) {
	key, err := plainkey.New(private)
	if err != nil {
		return nil, err
	}
	return &File{Format: format, Keys: []plainkey.Key{key}}, nil
}

// fromDER parses the binary formats: PKCS #8 (plain or encrypted), PKCS #1, SEC 1 and PKCS #12.
func fromDER(der []byte, o Options) (*File, error) {
	if f, err := fromMLDSA(der); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if key, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		return singleKeyFile("PKCS #8", key)
	}
	if f, err := fromGenericCurve(der); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if key, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return singleKeyFile("PKCS #1", key)
	}
	if key, err := x509.ParseECPrivateKey(der); err == nil {
		return singleKeyFile("SEC 1", key)
	}

	// A short input may be a raw key that resembles DER by chance.
	const maxAESKeySize = 32
	var parts []asn1.RawValue
	if _, err := asn1.Unmarshal(der, &parts); err != nil || len(parts) < 2 || len(der) <= maxAESKeySize {
		return nil, ErrUnknownFormat
	}

	// The first two elements of the outer SEQUENCE identify the structure.
	switch first, second := parts[0], parts[1]; {
	case first.Tag == asn1.TagSequence && second.Tag == asn1.TagOctetString:
		return fromEncryptedPKCS8(der, o)
	case first.Tag == asn1.TagInteger && bytes.Equal(first.Bytes, []byte{3}): // PKCS #12 begins with version 3
		return fromPKCS12(der, o)
	case first.Tag == asn1.TagInteger: // the version of a private key that all parsers above have rejected
		what := cmp.Or(privatekey.DescribeUnsupported(der), "the key is damaged, or is a DSA key")
		return nil, fmt.Errorf("%w: %s", plainkey.ErrUnsupported, what)
	}
	return nil, ErrUnknownFormat
}

func fromEncryptedPKCS8(der []byte, o Options) (*File, error) {
	plain, err := privatekey.DecryptPKCS8(der, o.passphrases)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(plain)
	f, err := fromDER(plain, o)
	if err == nil {
		f.Format = "encrypted PKCS #8"
	}
	return f, err
}

// fromPEM parses PEM blocks that hold exactly one private key and any number of certificates.
func fromPEM(text []byte, o Options) (*File, error) {
	if json.Valid(text) || bytes.HasPrefix(text, []byte("Key  ")) {
		return nil, ErrUnknownFormat // PEM inside JSON, or inside a table that Vault printed, is not damaged
	}
	copied := bytes.Clone(text) // textfile.Blocks takes ownership of its input
	defer secret.Wipe(copied)
	file, err := textfile.Blocks(copied)
	if err != nil {
		return nil, err
	}

	var certErr error
	var warnings []string
	var private []*pem.Block
	var certificates []*x509.Certificate
	for _, block := range file.Blocks {
		if strings.HasSuffix(block.Type, "PRIVATE KEY") {
			private = append(private, block)
			defer secret.Wipe(block.Bytes)
		} else if strings.HasSuffix(block.Type, "CERTIFICATE") {
			found, err := certs.Decode(pem.EncodeToMemory(&pem.Block{Type: block.Type, Bytes: block.Bytes}))
			certificates = append(certificates, found...)
			// An unreadable standard certificate is an error. A variant, such as TRUSTED CERTIFICATE, is skipped.
			if block.Type == "CERTIFICATE" {
				certErr = cmp.Or(certErr, err)
			} else if err != nil {
				warnings = append(warnings, fmt.Sprintf("ignoring a %.40q PEM block that cannot be parsed; "+
					"the private key is unaffected", block.Type))
			}
		}
	}

	switch {
	case certErr != nil:
		return nil, fmt.Errorf("cannot parse a certificate in the file: %w; "+
			"import a copy of the file without that certificate", certErr)
	case len(file.Blocks) == 0:
		return nil, ErrUnknownFormat
	case len(private) == 0:
		return nil, fmt.Errorf("the file has no private key, only %s", file.DescribeTypes())
	case len(private) > 1:
		return nil, fmt.Errorf("the file has %d private keys: put each key in a separate file", len(private))
	}
	f, err := fromBlock(private[0], o)
	if errors.Is(err, ErrUnknownFormat) {
		return nil, fmt.Errorf("the %.40s PEM block is damaged: copy or export the key again", private[0].Type)
	}
	if err == nil {
		f.Certificates, f.Warnings = certificates, warnings
	}
	return f, err
}

// fromBlock parses a private key block, decrypting it if necessary.
func fromBlock(block *pem.Block, o Options) (*File, error) {
	switch {
	case block.Type == "OPENSSH PRIVATE KEY":
		key, err := privatekey.ParseOpenSSH(block, o.passphrases)
		if err != nil {
			return nil, err
		}
		return singleKeyFile("OpenSSH", key)
	case block.Headers["DEK-Info"] != "": // OpenSSL's legacy PEM encryption
		plain, err := privatekey.DecryptPEM(block, o.passphrases)
		if err != nil {
			return nil, err
		}
		defer secret.Wipe(plain)
		return fromDER(plain, o)
	}
	return fromDER(block.Bytes, o)
}
