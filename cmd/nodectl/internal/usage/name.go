package usage

import (
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// CheckName is like [fsm.ValidateName], but returns an [Error].
func CheckName(name string) error {
	if err := fsm.ValidateName(name); err != nil {
		return &Error{Cause: err}
	}
	return nil
}

// NameFromPath derives a node's or person's name from a file name. For example, "keys/Alice.pem" yields "alice".
func NameFromPath(path string) string {
	base := filepath.Base(path)
	base, _, _ = strings.Cut(base, ".")
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= '0' && r <= '9', r == '-':
			return r
		case r >= 'A' && r <= 'Z':
			return r - 'A' + 'a'
		}
		return '-'
	}, base)
}
