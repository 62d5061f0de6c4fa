package fsm

import (
	"encoding/hex"
	"net"
	"strconv"
	"strings"
	"unicode/utf8"
)

// RequestID names a request: 16 random bytes made by the node or client that asks
// first. A retry of the request has the same ID.
type RequestID [16]byte

// KeyID names a key permanently: it is the ID of the request that created the key.
type KeyID [16]byte

// CeremonyID names a ceremony: 16 random bytes made by its opener.
type CeremonyID [16]byte

func (id RequestID) String() string  { return hex.EncodeToString(id[:]) }
func (id KeyID) String() string      { return hex.EncodeToString(id[:]) }
func (id CeremonyID) String() string { return hex.EncodeToString(id[:]) }

// ValidateName checks the name of a member, approver, operator, token or cluster:
// [a-z0-9][a-z0-9-]{0,62}.
func ValidateName(name string) *Error {
	if !isValidName(name, MaxShortNameLen, "-") {
		return refuse(BadRequest, "name %.40q: want %d characters at most of a-z 0-9 -, beginning with a letter or digit", name, MaxShortNameLen)
	}
	return nil
}

func isValidName(name string, most int, also string) bool {
	if name == "" || len(name) > most {
		return false
	}
	for i := range len(name) {
		c := name[i]
		alphanumeric := 'a' <= c && c <= 'z' || '0' <= c && c <= '9'
		if !alphanumeric && (i == 0 || strings.IndexByte(also, c) < 0) {
			return false
		}
	}
	return true
}

// ValidateAddress checks the address of a member: host:port, as other nodes will dial
// it. It does not resolve the host.
func ValidateAddress(address string) error {
	if err := validateAddress(address); err != nil {
		return err
	}
	return nil
}

func validateAddress(address string) *Error {
	host, port, err := net.SplitHostPort(address)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err != nil || portErr != nil || host == "" || number == 0 || len(address) > MaxAddressLen || !isPlainText(address) || strings.Contains(address, " ") {
		return refuse(BadRequest, "address %.60q: want host:port", address)
	}
	return nil
}

// validateText limits text that people will see in a terminal: at most so many bytes of
// valid UTF-8 without control characters.
func validateText(what, text string, most int) *Error {
	if len(text) > most {
		return refuse(BadRequest, "%s is longer than %d bytes", what, most)
	}
	if !isPlainText(text) {
		return refuse(BadRequest, "%s holds control characters or is not UTF-8", what)
	}
	return nil
}

func isPlainText(text string) bool {
	if !utf8.ValidString(text) {
		return false
	}
	for _, r := range text {
		if r < 0x20 || 0x7f <= r && r < 0xa0 {
			return false
		}
	}
	return true
}

// sanitiseText replaces control characters and invalid UTF-8 with question marks.
func sanitiseText(text string) string {
	if isPlainText(text) {
		return text
	}
	return strings.Map(func(r rune) rune {
		if r < 0x20 || 0x7f <= r && r < 0xa0 || r == utf8.RuneError {
			return '?'
		}
		return r
	}, text)
}
