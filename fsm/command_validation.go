package fsm

import (
	"encoding/hex"
	"net"
	"strconv"
	"strings"
	"unicode/utf8"
)

// A RequestID identifies a request. It is chosen, normally at random, by the client or node at
// which the request originates. A retry has the same ID, so that the request is applied only once.
type RequestID [16]byte

// A KeyID identifies a key permanently. It is the ID of the request that created the key.
type KeyID [16]byte

// A CeremonyID identifies a ceremony. It is chosen, normally at random, when the ceremony is opened.
type CeremonyID [16]byte

// String returns the ID in hexadecimal.
func (id RequestID) String() string { return hex.EncodeToString(id[:]) }

// String returns the ID in hexadecimal.
func (id KeyID) String() string { return hex.EncodeToString(id[:]) }

// String returns the ID in hexadecimal.
func (id CeremonyID) String() string { return hex.EncodeToString(id[:]) }

// ValidateName checks the name of a cluster, member, operator, approver or join token. It returns a
// refusal unless the name matches [a-z0-9][a-z0-9-]{0,62}.
func ValidateName(name string) *Error {
	if !isValidName(name, MaxShortNameLen, "-") {
		return refuse(BadRequest,
			"invalid name %.40q: must have at most %d characters (a-z 0-9 -) and start with a letter or digit",
			name, MaxShortNameLen)
	}
	return nil
}

// isValidName reports whether name consists of 1 to maxLen lower-case ASCII letters and digits. The
// characters in extraChars are allowed too, except in the first position.
func isValidName(name string, maxLen int, extraChars string) bool {
	if name == "" || len(name) > maxLen {
		return false
	}
	for i := range len(name) {
		c := name[i]
		isAlphanumeric := ('a' <= c && c <= 'z') || ('0' <= c && c <= '9')
		isAllowedExtra := i > 0 && strings.IndexByte(extraChars, c) >= 0
		if !isAlphanumeric && !isAllowedExtra {
			return false
		}
	}
	return true
}

// ValidateAddress checks the address at which other nodes will dial a member. The address must have
// the form host:port, with a numeric port other than 0. The host is not resolved.
func ValidateAddress(address string) error {
	if err := validateAddress(address); err != nil {
		return err
	}
	return nil // a nil *Error would be a non-nil error
}

// validateAddress is [ValidateAddress] with the result type that commands need.
func validateAddress(address string) *Error {
	if !isValidHostPort(address) {
		return refuse(BadRequest, "invalid address %.60q: must be host:port", address)
	}
	return nil
}

// isValidHostPort reports whether address is plain text without spaces that consists of a host and
// a non-zero port number.
func isValidHostPort(address string) bool {
	if len(address) > MaxAddressLen || !isPlainText(address) || strings.Contains(address, " ") {
		return false
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" {
		return false
	}
	portNumber, err := strconv.ParseUint(port, 10, 16)
	return err == nil && portNumber != 0
}

// validateText checks that text has at most maxLen bytes of valid UTF-8 without control characters,
// and thus no terminal escape sequences. field describes the text in the refusal.
func validateText(field, text string, maxLen int) *Error {
	if len(text) > maxLen {
		return refuse(BadRequest, "%s is longer than %d bytes", field, maxLen)
	}
	if !isPlainText(text) {
		return refuse(BadRequest, "%s must be valid UTF-8 without control characters", field)
	}
	return nil
}

// isPlainText reports whether text is valid UTF-8 without control characters.
func isPlainText(text string) bool {
	if !utf8.ValidString(text) {
		return false
	}
	for _, r := range text {
		if isControlRune(r) {
			return false
		}
	}
	return true
}

// isControlRune reports whether r is a C0 control character, DEL or a C1 control character.
func isControlRune(r rune) bool { return r < 0x20 || (0x7f <= r && r < 0xa0) }

// sanitiseText replaces control characters and invalid UTF-8 in text with question marks.
func sanitiseText(text string) string {
	if isPlainText(text) {
		return text
	}
	return strings.Map(func(r rune) rune {
		if isControlRune(r) || r == utf8.RuneError {
			return '?'
		}
		return r
	}, text)
}
