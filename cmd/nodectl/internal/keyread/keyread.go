// Package keyread reads private keys from the files that other programs write. No error quotes a file's content.
package keyread

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cluster/plainkey"
	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxFile is the longest file that is read, in bytes. Vault's export of 1,000 RSA-4096 keys fits.
const MaxFile = 4 << 20

// ErrUnknownFormat means that a file is in none of the formats.
var ErrUnknownFormat = errors.New("it has no private key in PEM, DER or PKCS #12, is no export of Vault, and no wrapped key of sc-hsm-tool")

// ErrPassphrase means that a passphrase does not open a file.
var ErrPassphrase = errors.New("the passphrase is wrong, or the file is damaged")

// File is what a file has.
type File struct {
	Format string         // in words
	Keys   []plainkey.Key // of one type; the caller wipes them
	// Versions are the numbers of the keys in Vault, ascending. A file of another format has one key, and none.
	Versions     []uint32
	Certificates []*x509.Certificate
	Warnings     []string // what the file lacks, or what is left out of it
}

// Options are what the user has said about a file.
type Options struct {
	// Type is needed for a key that is only its bytes.
	Type hsm.KeyType
	// Passphrases returns the spellings of the passphrase. It is called only for a file that needs one.
	Passphrases func() ([]string, error)
}

func (o Options) passphrases() ([]string, error) {
	all, err := o.Passphrases()
	if err != nil {
		return nil, fmt.Errorf("it is encrypted: %w", err)
	}
	return all, nil
}

// Read does not change content. The caller wipes it.
func Read(content []byte, o Options) (f *File, err error) {
	secret.Do(func() { f, err = read(content, o) })
	if errors.Is(err, privatekey.ErrPassphrase) {
		return nil, ErrPassphrase
	}
	if err == nil && o.Type != "" && f.Keys[0].Type != o.Type {
		plainkey.Wipe(f.Keys...)
		return nil, fmt.Errorf("its key is of type %s, not %s", f.Keys[0].Type, o.Type)
	}
	return f, err
}

func read(content []byte, o Options) (_ *File, readErr error) {
	if f, err := fromDER(content, o); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	text := textfile.Plain(bytes.Clone(content))
	defer secret.Wipe(text)
	if f, err := fromVault(text, o.Type); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	defer func() {
		if readErr != nil {
			readErr = cmp.Or(malformedExportErr(text), readErr)
		}
	}()
	if f, err := fromPEM(text, o); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if bytes.HasPrefix(text, []byte("PuTTY-User-Key-File")) {
		return nil, errors.New("it is a key of PuTTY: convert it with puttygen -O private-openssh")
	}
	if bytes.HasPrefix(text, []byte("ssh-")) || bytes.HasPrefix(text, []byte("ecdsa-sha2-")) {
		return nil, errors.New("it is a public key of OpenSSH: the private one mostly has the same name, without .pub")
	}
	return fromBytes(content, o)
}

// singleKeyFile returns a file with one key, which is the result of a parser.
func singleKeyFile(format string, private any) (*File, error) {
	key, err := plainkey.New(private)
	if err != nil {
		return nil, err
	}
	return &File{Format: format, Keys: []plainkey.Key{key}}, nil
}

var javaKeyStoreMagics = [][]byte{{0xfe, 0xed, 0xfe, 0xed}, {0xce, 0xce, 0xce, 0xce}}

func fromDER(der []byte, o Options) (*File, error) {
	if key, err := x509.ParsePKCS8PrivateKey(der); err == nil {
		return singleKeyFile("PKCS #8", key)
	}
	if f, err := fromGenericCurve(der); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if f, err := fromMLDSA(der); !errors.Is(err, ErrUnknownFormat) {
		return f, err
	}
	if key, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return singleKeyFile("PKCS #1", key)
	}
	if key, err := x509.ParseECPrivateKey(der); err == nil {
		return singleKeyFile("SEC 1", key)
	}
	if len(der) > 32 && slices.ContainsFunc(javaKeyStoreMagics, func(magic []byte) bool { return bytes.HasPrefix(der, magic) }) {
		return nil, errors.New("it is a key store of Java: convert it with keytool -importkeystore -deststoretype pkcs12")
	}
	var parts []asn1.RawValue
	if _, err := asn1.Unmarshal(der, &parts); err != nil || len(parts) < 2 || len(der) <= 32 { // 32 bytes may be a key, and look like DER
		return nil, ErrUnknownFormat
	}
	switch first, second := parts[0], parts[1]; {
	case first.Tag == asn1.TagSequence && second.Tag == asn1.TagOctetString:
		return fromEncryptedPKCS8(der, o)
	case first.Tag == asn1.TagInteger && bytes.Equal(first.Bytes, []byte{3}):
		return fromPKCS12(der, o)
	case first.Tag == asn1.TagInteger:
		what := cmp.Or(privatekey.DescribeUnsupported(der), "its key is damaged, or is a DSA key")
		return nil, fmt.Errorf("%w: %s", plainkey.ErrUnsupported, what)
	case first.Tag == asn1.TagSequence:
		return nil, errors.New("it has no private key: it looks like a certificate, a request or a public key")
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

func fromPEM(text []byte, o Options) (*File, error) {
	copied := bytes.Clone(text)
	defer secret.Wipe(copied)
	if bytes.Contains(text, []byte("-----BEGIN PGP ")) {
		return nil, errors.New("it is a key of OpenPGP: take the key out of its keyring with gpgsm --export-secret-key-p8")
	}
	file, err := textfile.Blocks(copied)
	if err != nil {
		return nil, err
	}
	return fromBlocks(file, o)
}

// fromBlocks wipes the blocks of private keys.
func fromBlocks(file textfile.PEM, o Options) (*File, error) {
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
			if certificates = append(certificates, found...); block.Type == "CERTIFICATE" {
				certErr = cmp.Or(certErr, err)
			} else if err != nil {
				warnings = append(warnings, fmt.Sprintf("its %.40q cannot be read, and is left out", block.Type))
			}
		}
	}
	switch {
	case certErr != nil:
		return nil, fmt.Errorf("a certificate in it cannot be read: %w", certErr)
	case len(file.Blocks) == 0:
		return nil, ErrUnknownFormat
	case len(private) == 0:
		return nil, fmt.Errorf("it has no private key, only %s", file.DescribeTypes())
	case len(private) > 1:
		return nil, fmt.Errorf("it has %d private keys: give each in a file of its own", len(private))
	}
	f, err := fromBlock(private[0], o)
	if errors.Is(err, ErrUnknownFormat) {
		return nil, fmt.Errorf("its %.40s is damaged", private[0].Type)
	}
	if err == nil {
		f.Certificates, f.Warnings = certificates, warnings
	}
	return f, err
}

func fromBlock(block *pem.Block, o Options) (*File, error) {
	switch {
	case block.Type == "OPENSSH PRIVATE KEY":
		key, err := privatekey.ParseOpenSSH(block, o.passphrases)
		if err != nil {
			return nil, err
		}
		return singleKeyFile("OpenSSH", key)
	case block.Headers["DEK-Info"] != "":
		plain, err := privatekey.DecryptPEM(block, o.passphrases)
		if err != nil {
			return nil, err
		}
		defer secret.Wipe(plain)
		return fromDER(plain, o)
	}
	return fromDER(block.Bytes, o)
}

// fromBytes reads a key that is only its bytes, as they are or in hexadecimal or base64. It also reads DER in these encodings.
func fromBytes(content []byte, o Options) (*File, error) {
	decoded := textfile.DecodeCandidates(content, "key")
	defer func() {
		for _, raw := range decoded {
			secret.Wipe(raw)
		}
	}()
	for _, der := range decoded {
		if f, err := fromDER(der, o); !errors.Is(err, ErrUnknownFormat) {
			return f, err
		}
	}
	raw, how := content, ""
	if len(decoded) > 0 { // random bytes are no such text. So 32 digits are 16 bytes, and never a key of 32
		raw, how = decoded[0], " when it is read as hexadecimal or base64"
	}
	switch size := len(raw); {
	case o.Type.Symmetric() && size != o.Type.Bits()/8:
		err := fmt.Errorf("it has %d bytes%s, and a key of type %s has %d", size, how, o.Type, o.Type.Bits()/8)
		if o.Type.Family() == hsm.FamilyHMAC {
			err = fmt.Errorf("%w: if the text itself is the key, or the key is shorter, give its bytes in hexadecimal with zeros appended", err)
		}
		return nil, err
	case o.Type.Symmetric():
		return singleKeyFile("raw bytes", newSymmetricKey(o.Type.Family(), bytes.Clone(raw)))
	case o.Type == "":
		var candidates []string
		for _, t := range hsm.KeyTypes() {
			if t.Symmetric() && t.Bits() == 8*size {
				candidates = append(candidates, string(t))
			}
		}
		if candidates != nil {
			return nil, fmt.Errorf("it has %d bytes: if they are a key, give --type %s", size, strings.Join(candidates, " or "))
		}
	}
	return nil, ErrUnknownFormat
}

// newSymmetricKey takes over the bytes of a key.
func newSymmetricKey(family hsm.Family, raw []byte) keyblob.PrivateKey {
	if family == hsm.FamilyHMAC {
		return keyblob.HMAC{Key: raw}
	}
	return keyblob.AES{Key: raw}
}
