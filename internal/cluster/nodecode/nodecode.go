// Package nodecode reads and writes node codes. A node code is one word that identifies a prepared node to the
// operators. It is public. Its checksum finds mistakes in copying, and no forgery. docs/format.md describes it.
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

// Prefix begins every code.
const Prefix = "kcnode1."

const (
	maxLength    = 1024
	checksumSize = 4
)

var encoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// Code identifies a node and its device.
type Code struct {
	Name        string
	ID          dkek.NodeID
	Fingerprint dkek.Fingerprint // of the node's key
	Address     string           // for other nodes, host:port
	APIAddress  string           // empty if the API is at Address

	DeviceKind, DeviceSerial string
}

// String returns the code as a word that needs no quotes in a shell.
func (c Code) String() string {
	head := Prefix + c.Name + "."
	fields := strings.Join([]string{c.Address, c.APIAddress, c.DeviceKind, c.DeviceSerial}, "\n")
	body := slices.Concat(c.ID[:], c.Fingerprint[:], []byte(fields))
	sum := sha256.Sum256(append([]byte(head), body...))
	return head + encoding.EncodeToString(append(body, sum[:checksumSize]...))
}

var errMalformed = errors.New("the node code is incomplete or mistyped")

// LineWrapHint is the advice for an argument that begins like a code, and is none.
const LineWrapHint = "copy the whole code; if it is wrapped over several lines, put it in quotes"

// HasPrefix reports whether a text begins like a code.
func HasPrefix(text string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(text)), Prefix)
}

// Parse reads a code. It ignores case, and the blanks and line ends that a mail program may have added.
func Parse(text string) (Code, error) {
	text = strings.ToLower(strings.Join(strings.Fields(text), ""))
	rest, found := strings.CutPrefix(text, Prefix)
	if !found || len(text) > maxLength {
		return Code{}, fmt.Errorf("not a node code, which begins with %q and has at most %d characters",
			Prefix, maxLength)
	}
	var c Code
	c.Name, rest, _ = strings.Cut(rest, ".")
	body, err := encoding.DecodeString(rest)
	if err != nil || len(body) < len(c.ID)+len(c.Fingerprint)+checksumSize {
		return Code{}, errMalformed
	}
	body = body[copy(c.ID[:], body):]
	body = body[copy(c.Fingerprint[:], body):]
	fields := strings.Split(string(body[:len(body)-checksumSize]), "\n")
	if len(fields) != 4 {
		return Code{}, errMalformed
	}
	c.Address, c.APIAddress, c.DeviceKind, c.DeviceSerial = fields[0], fields[1], fields[2], fields[3]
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
			return errors.New("the kind or serial of the device is empty or not printable")
		}
	}
	return nil
}
