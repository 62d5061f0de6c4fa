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

// CheckName checks the name of a member, approver, operator, token or cluster:
// [a-z0-9][a-z0-9-]{0,62}.
func CheckName(name string) *Error {
	if !matches(name, MaxMemberName, "-") {
		return refuse(BadRequest, "name %.40q: want %d characters at most of a-z 0-9 -, beginning with a letter or digit", name, MaxMemberName)
	}
	return nil
}

func matches(name string, most int, also string) bool {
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

// CheckAddress checks the address of a member: host:port, as other nodes will dial
// it. It does not resolve the host.
func CheckAddress(address string) error {
	if err := checkAddress(address); err != nil {
		return err
	}
	return nil
}

func checkAddress(address string) *Error {
	host, port, err := net.SplitHostPort(address)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err != nil || portErr != nil || host == "" || number == 0 || len(address) > MaxAddress || !plain(address) || strings.Contains(address, " ") {
		return refuse(BadRequest, "address %.60q: want host:port", address)
	}
	return nil
}

// checkText limits text that people will see in a terminal: at most so many bytes of
// valid UTF-8 without control characters.
func checkText(what, text string, most int) *Error {
	if len(text) > most {
		return refuse(BadRequest, "%s is longer than %d bytes", what, most)
	}
	if !plain(text) {
		return refuse(BadRequest, "%s holds control characters or is not UTF-8", what)
	}
	return nil
}

func plain(text string) bool {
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

// cleanText replaces control characters and invalid UTF-8 with question marks.
func cleanText(text string) string {
	if plain(text) {
		return text
	}
	return strings.Map(func(r rune) rune {
		if r < 0x20 || 0x7f <= r && r < 0xa0 || r == utf8.RuneError {
			return '?'
		}
		return r
	}, text)
}
