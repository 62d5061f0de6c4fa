// Package nodecode encodes and parses node codes. A node code is a string without spaces that identifies a new node to
// the operators who will add it to a cluster. It contains no secret. Its checksum detects copying mistakes, but does
// not protect against forgery. docs/format.md describes the format. Its API may change in any release.
package nodecode

import (
	"crypto/sha256"
	"encoding/base32"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Prefix is the start of every node code.
const Prefix = "kcnode1."

const (
	maxLength    = 1024 // maximum length of an encoded code, without white space
	checksumSize = 4    // number of SHA-256 bytes used as the checksum
)

var encoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// Code identifies a node and its device.
type Code struct {
	Name        string
	ID          dkek.NodeID
	Fingerprint dkek.Fingerprint // fingerprint of the node key
	Address     string           // host:port to which other nodes connect
	APIAddress  string           // empty if the API is at Address

	DeviceKind, DeviceSerial string
}

// String encodes c. The encoding of a valid code needs no quoting in a shell.
func (c Code) String() string {
	head := Prefix + c.Name + "."
	fields := strings.Join([]string{c.Address, c.APIAddress, c.DeviceKind, c.DeviceSerial}, "\n")
	body := slices.Concat(c.ID[:], c.Fingerprint[:], []byte(fields))
	sum := sha256.Sum256(append([]byte(head), body...))
	return head + encoding.EncodeToString(append(body, sum[:checksumSize]...))
}

var errMalformed = errors.New("the node code is incomplete or mistyped")

// LineWrapHint is the hint to show when an argument starts with [Prefix] but cannot be parsed.
const LineWrapHint = "copy the whole code; if it is wrapped over several lines, put it in quotes"

// HasPrefix reports whether text starts with [Prefix], ignoring the same characters as [Parse].
func HasPrefix(text string) bool { return strings.HasPrefix(normalise(text), Prefix) }

func normalise(text string) string {
	isAdded := func(r rune) bool { return unicode.IsSpace(r) || r == '>' || r == '`' }
	return strings.ToLower(strings.Join(strings.FieldsFunc(text, isAdded), ""))
}

// Parse decodes and validates a node code. It ignores case, and the white space, quoting marks (>) and backticks that
// a mail or chat program may have added.
func Parse(text string) (Code, error) {
	text = normalise(text)
	rest, found := strings.CutPrefix(text, Prefix)
	if !found || len(text) > maxLength {
		return Code{}, fmt.Errorf("not a node code: a code must begin with %q and have at most %d characters",
			Prefix, maxLength)
	}

	// The rest is NAME.BODY. The body holds the ID, the fingerprint, four newline-separated fields and the checksum.
	var c Code
	c.Name, rest, _ = strings.Cut(rest, ".")
	body, err := encoding.DecodeString(rest)
	if err != nil || len(body) < len(c.ID)+len(c.Fingerprint)+checksumSize {
		return Code{}, errMalformed
	}
	copy(c.ID[:], body)
	copy(c.Fingerprint[:], body[len(c.ID):])
	fields := strings.Split(string(body[len(c.ID)+len(c.Fingerprint):len(body)-checksumSize]), "\n")
	if len(fields) != 4 {
		return Code{}, errMalformed
	}
	c.Address, c.APIAddress, c.DeviceKind, c.DeviceSerial = fields[0], fields[1], fields[2], fields[3]

	// Encoding the code again verifies the checksum and rejects non-canonical encodings.
	if c.String() != text {
		return Code{}, errMalformed
	}
	if err := c.validate(); err != nil {
		return Code{}, fmt.Errorf("node code: %w", err)
	}
	return c, nil
}

func (c Code) validate() error {
	if err := fsm.ValidateName(c.Name); err != nil {
		return err
	}
	if err := fsm.ValidateAddress(c.Address); err != nil {
		return err
	}
	if err := fsm.ValidateAddress(c.APIAddress); err != nil && c.APIAddress != "" {
		return err
	}
	unprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	for _, text := range []string{c.DeviceKind, c.DeviceSerial} {
		if text == "" || !utf8.ValidString(text) || strings.ContainsFunc(text, unprintable) {
			return errors.New("the device's kind or serial number is empty or not printable")
		}
	}
	return nil
}
