package callerkey

import (
	"bytes"
	"crypto/x509"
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

// ParsePublic is like [ParseAnyPublic], but for the key of a caller. It refuses the types that must never
// authenticate anyone: see [publickey.CanAuthenticate].
func ParsePublic(content []byte) (name string, spki []byte, err error) {
	if name, spki, err = ParseAnyPublic(content); err != nil {
		return "", nil, err
	}
	if !publickey.CanAuthenticate(spki) {
		return "", nil, errors.New(
			"unsupported type of public key for an operator or client: use Ed25519 or ECDSA P-256")
	}
	return name, spki, nil
}

// ParseAnyPublic parses a file that contains exactly one public key, in PEM, DER or OpenSSH's one-line format. It
// returns the key as a normalised SubjectPublicKeyInfo (SPKI). If the file starts with a comment line "# name", it
// also returns that name.
func ParseAnyPublic(content []byte) (name string, spki []byte, err error) {
	if spki, ok := parseSPKI(content); ok {
		return "", bytes.Clone(spki), nil
	}
	if name, spki, err = parseText(content); err == nil && mayHaveSecondKey(content) {
		return "", nil, errors.New(
			"the file contains several keys or mixes encodings: put each key in a separate file")
	}
	return name, spki, err
}

// parseSPKI normalises a DER SubjectPublicKeyInfo, and reports whether it is valid.
func parseSPKI(der []byte) (spki []byte, ok bool) {
	spki = publickey.NormaliseSPKI(der)
	_, err := keytype.ParsePublic(spki)
	return spki, err == nil
}

// keyStart matches the start of a PEM block or of an OpenSSH public key.
var keyStart = regexp.MustCompile(`-----BEGIN |(ssh|ecdsa-sha2)-[\w@.-]+[ \t]+AAAA`)

// mayHaveSecondKey reports whether content has a key that parseText would mistake for a comment or other text. Such
// keys result from concatenating files that have no final line end, or that have different encodings.
func mayHaveSecondKey(content []byte) bool {
	text := textfile.TrimLines(bytes.Clone(content))
	// UTF-16 and DER have NULs, and U+FFFE is the byte-order mark of a file with the opposite byte order.
	hasNULs := bytes.IndexByte(bytes.TrimRight(content, "\x00"), 0) >= 0
	if (hasNULs && keyStart.Match(content)) || bytes.ContainsRune(text, '\uFFFE') {
		return true
	}
	count := 0
	for _, line := range nonBlankLines(text) {
		if !strings.HasPrefix(line, "#") {
			count += len(keyStart.FindAllString(line, -1))
		}
	}
	return count > 1
}

// derSequenceTag is the tag of an ASN.1 SEQUENCE, and therefore the first byte of a key in DER.
const derSequenceTag = 0x30

// IsPublic reports whether a file appears to contain a public key or an age recipient, and no private key.
func IsPublic(content []byte) bool {
	text := textfile.Plain(bytes.Clone(content))
	defer secret.Wipe(text)
	return publicMarkers.Match(text) && !privateMarkers.Match(text)
}

var (
	publicMarkers  = regexp.MustCompile(`(?m)PUBLIC KEY-----|^(ssh-|ecdsa-sha2-|age1)|(ssh|ecdsa-sha2)-[\w@.-]+[ \t]+AAAA`)
	privateMarkers = regexp.MustCompile(`(?i)PRIVATE KEY|AGE-SECRET-KEY|AGE-PLUGIN|age-encryption|AGE ENCRYPTED`)
)

// parseText parses a public key in PEM or OpenSSH format. It returns an error if it finds a second key, but can
// overlook one: see mayHaveSecondKey.
func parseText(content []byte) (name string, spki []byte, err error) {
	file, err := textfile.Blocks(bytes.Clone(content))
	if err != nil {
		return "", nil, err
	}

	// file.Before and file.After are the text around the PEM blocks. Without a block, Before is the whole file.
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

	// The file contains PEM, so an OpenSSH key or a further block would be a second key.
	for _, line := range append(leadingLines, nonBlankLines(file.After)...) {
		if _, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line)); err == nil {
			return "", nil, fmt.Errorf("the file contains %s and an OpenSSH key: put each key in a separate file",
				file.DescribeTypes())
		}
	}
	if len(file.Blocks) > 1 {
		return "", nil, fmt.Errorf("the file contains %s: put each key in a separate file", file.DescribeTypes())
	}

	block := file.Blocks[0]
	switch {
	case block.Type == "PUBLIC KEY":
		if spki, ok := parseSPKI(block.Bytes); ok {
			return name, spki, nil
		}
		return "", nil, errors.New("the public key is malformed or of an unsupported type: " +
			"check that the file was copied completely")
	case block.Type == "RSA PUBLIC KEY":
		key, err := x509.ParsePKCS1PublicKey(block.Bytes)
		if err != nil {
			return "", nil, errors.New("the public key is malformed or of an unsupported type: " +
				"check that the file was copied completely")
		}
		spki, err = x509.MarshalPKIXPublicKey(key)
		return name, spki, err
	case block.Type == "CERTIFICATE":
		return "", nil, errors.New(
			"the file contains a CERTIFICATE, not a PUBLIC KEY: " +
				"extract the key with openssl x509 -pubkey -noout -in FILE")
	case strings.HasSuffix(block.Type, "PRIVATE KEY"):
		return "", nil, fmt.Errorf(
			"the file contains %s, not a PUBLIC KEY: extract the public key with openssl pkey -pubout -in FILE",
			file.DescribeTypes())
	}
	return "", nil, fmt.Errorf("the file contains %s, not a PUBLIC KEY", file.DescribeTypes())
}

// parseSSHKey returns the single OpenSSH public key in lines. It ignores any authorized_keys options before the key.
func parseSSHKey(lines []string) (spki []byte, err error) {
	for _, line := range lines {
		if strings.HasPrefix(line, "#") {
			continue
		}
		if strings.HasPrefix(line, "---- BEGIN SSH2 PUBLIC KEY") {
			return nil, errors.New("the file contains an SSH2 PUBLIC KEY: convert it with ssh-keygen -i -f FILE")
		}
		key, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line))
		if err != nil {
			continue
		}
		if strings.HasPrefix(key.Type(), "sk-") {
			return nil, fmt.Errorf("the file contains a FIDO key of type %.60s, which is not supported: "+
				"use an ordinary Ed25519 or ECDSA P-256 key", key.Type())
		}
		public, ok := key.(ssh.CryptoPublicKey)
		if !ok {
			return nil, fmt.Errorf("the file contains a key of type %.60s, which is not supported: "+
				"use a plain public key, such as ssh-ed25519", key.Type())
		}
		if spki != nil {
			return nil, errors.New("the file contains several keys: put each key in a separate file")
		}
		if spki, err = x509.MarshalPKIXPublicKey(public.CryptoPublicKey()); err != nil {
			return nil, fmt.Errorf("the file contains a key of type %.60s, which is not supported: "+
				"use a plain public key, such as ssh-ed25519", key.Type())
		}
	}
	if spki == nil {
		return nil, errors.New("no public key found in PEM, DER or OpenSSH format: " +
			"check that you specified the public key file")
	}
	return spki, nil
}

// nonBlankLines returns the lines of text that are not blank, with surrounding white space removed.
func nonBlankLines(text []byte) (all []string) {
	for line := range strings.Lines(string(text)) {
		if line = strings.TrimSpace(line); line != "" {
			all = append(all, line)
		}
	}
	return all
}
