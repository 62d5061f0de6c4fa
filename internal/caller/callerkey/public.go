package callerkey

import (
	"bytes"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// ParsePublic is like [ParseAnyPublic], but for the key of a caller. It refuses the types that crypto/x509 does not
// support, such as the Brainpool curves, because those must never authenticate anyone.
func ParsePublic(content []byte) (name string, spki []byte, err error) {
	if name, spki, err = ParseAnyPublic(content); err != nil {
		return "", nil, err
	}
	if _, err := x509.ParsePKIXPublicKey(spki); err != nil {
		return "", nil, errors.New("not a public key that can be read as a caller's: use Ed25519 or ECDSA P-256")
	}
	return name, spki, nil
}

// ParseAnyPublic reads the file of one public key: PEM or DER as openssl writes it, or the line of
// ssh-keygen. It returns the name in a line "# name" before the key, if there is one, and the key as
// a SubjectPublicKeyInfo in its standard form. A file with something else than one key is refused.
func ParseAnyPublic(content []byte) (name string, spki []byte, err error) {
	if spki, ok := parseSPKI(content); ok {
		return "", bytes.Clone(spki), nil
	}
	if name, spki, err = parseText(content); err == nil && countKeys(content) > 1 {
		return "", nil, errors.New("holds several keys: give each key in a file of its own")
	}
	return name, spki, err
}

// parseSPKI returns a SubjectPublicKeyInfo in its standard form, and whether it is one.
func parseSPKI(der []byte) (spki []byte, ok bool) {
	spki = publickey.NormaliseSPKI(der)
	_, err := keytype.ParsePublic(spki)
	return spki, err == nil
}

// keyStart matches the beginning of a key in PEM or in the line of ssh-keygen.
var keyStart = regexp.MustCompile(`-----BEGIN |(ssh|ecdsa-sha2)-[\w@.-]+[ \t]+AAAA`)

// countKeys also counts the keys that parseText takes for a comment or for other text. They come from
// files that were joined without a line end between them, or in different encodings.
func countKeys(content []byte) (count int) {
	withoutNULs := bytes.ReplaceAll(content, []byte{0}, nil) // ASCII in UTF-16 is ASCII then
	for _, line := range nonBlankLines(withoutNULs) {
		if !strings.HasPrefix(strings.TrimLeft(strings.ToValidUTF8(line, ""), "\uFEFF"), "#") { // without byte order marks
			count += len(keyStart.FindAllString(line, -1))
		}
	}
	for i := range content {
		var value asn1.RawValue
		if content[i] != derSequenceTag {
			continue
		}
		if _, err := asn1.Unmarshal(content[i:], &value); err != nil {
			continue
		}
		if _, ok := parseSPKI(value.FullBytes); ok {
			count++
		}
	}
	return count
}

// derSequenceTag is the first byte of a key in DER.
const derSequenceTag = 0x30

// IsPublic reports whether a file has a public key or an age recipient, and no private key.
func IsPublic(content []byte) bool {
	text := textfile.Plain(bytes.Clone(content))
	defer secret.Wipe(text)
	return publicMarkers.Match(text) && !privateMarkers.Match(text)
}

var (
	publicMarkers  = regexp.MustCompile(`(?m)PUBLIC KEY-----|^(ssh-|ecdsa-sha2-|age1)|(ssh|ecdsa-sha2)-[\w@.-]+[ \t]+AAAA`)
	privateMarkers = regexp.MustCompile(`(?i)PRIVATE KEY|AGE-SECRET-KEY|AGE-PLUGIN|age-encryption|AGE ENCRYPTED`)
)

// parseText reads the first key of a text, and refuses others in the same encoding.
func parseText(content []byte) (name string, spki []byte, err error) {
	file, err := textfile.Blocks(bytes.Clone(content))
	if err != nil {
		return "", nil, err
	}
	leadingLines := nonBlankLines(file.Before)
	if len(leadingLines) > 0 {
		if text, found := strings.CutPrefix(leadingLines[0], "#"); found {
			name = strings.TrimSpace(text)
		}
	}
	if len(file.Blocks) == 0 {
		spki, err = parseSSHKey(leadingLines)
		return name, spki, err
	}
	for _, line := range append(leadingLines, nonBlankLines(file.After)...) {
		if _, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line)); err == nil {
			return "", nil, fmt.Errorf("holds %s and the key of ssh-keygen: give each key in a file of its own", file.DescribeTypes())
		}
	}
	if len(file.Blocks) > 1 {
		return "", nil, fmt.Errorf("holds %s: give each key in a file of its own", file.DescribeTypes())
	}
	block := file.Blocks[0]
	switch {
	case block.Type == "PUBLIC KEY":
		if spki, ok := parseSPKI(block.Bytes); ok {
			return name, spki, nil
		}
		return "", nil, errors.New("not a public key that can be read")
	case block.Type == "RSA PUBLIC KEY":
		key, err := x509.ParsePKCS1PublicKey(block.Bytes)
		if err != nil {
			return "", nil, errors.New("not a public key that can be read")
		}
		spki, err = x509.MarshalPKIXPublicKey(key)
		return name, spki, err
	case block.Type == "CERTIFICATE":
		return "", nil, errors.New("holds a CERTIFICATE, not a PUBLIC KEY: openssl x509 -pubkey -noout -in FILE shows its key")
	case strings.HasSuffix(block.Type, "PRIVATE KEY"):
		return "", nil, fmt.Errorf("holds %s, not a PUBLIC KEY: openssl pkey -pubout -in FILE shows its public half", file.DescribeTypes())
	}
	return "", nil, fmt.Errorf("holds %s, not a PUBLIC KEY", file.DescribeTypes())
}

// parseSSHKey reads the public key of ssh-keygen, which is one line. The options that it has in authorized_keys are ignored.
func parseSSHKey(lines []string) (spki []byte, err error) {
	for _, line := range lines {
		if strings.HasPrefix(line, "#") {
			continue
		}
		if strings.HasPrefix(line, "---- BEGIN SSH2 PUBLIC KEY") {
			return nil, errors.New("holds an SSH2 PUBLIC KEY: ssh-keygen -i -f FILE converts it")
		}
		key, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line))
		if err != nil {
			continue
		}
		if strings.HasPrefix(key.Type(), "sk-") {
			return nil, fmt.Errorf("holds a FIDO key of type %.60s, which only ssh uses", key.Type())
		}
		public, ok := key.(ssh.CryptoPublicKey)
		if !ok {
			return nil, fmt.Errorf("holds a key of type %.60s, which only ssh uses", key.Type())
		}
		if spki != nil {
			return nil, errors.New("holds several keys: give each key in a file of its own")
		}
		if spki, err = x509.MarshalPKIXPublicKey(public.CryptoPublicKey()); err != nil {
			return nil, fmt.Errorf("holds a key of type %.60s, which only ssh uses", key.Type())
		}
	}
	if spki == nil {
		return nil, errors.New("no PEM in it")
	}
	return spki, nil
}

// nonBlankLines returns the lines that are not blank, without blanks around them.
func nonBlankLines(text []byte) (all []string) {
	for line := range strings.Lines(string(text)) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	return all
}
