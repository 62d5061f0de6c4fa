package secret

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// People give a secret where its path belongs, and a passphrase looks like the name of a file. The
// functions of this file say what a message may repeat of such input.

// Redacted stands in a message for input that may be a secret.
const Redacted = "[redacted]"

// shortestSecret is the length of the shortest PIN that tokens take.
const shortestSecret = 4

// usualNames are the names that the manual gives to files with secrets.
var usualNames = []string{"seal", "pin", "so-pin", "token", "passphrase", "password"}

// keyExtensions end the names of files, but no encoding of a key or a join token.
var keyExtensions = []string{".pem", ".key", ".pub", ".crt", ".der", ".p12", ".pfx", ".json", ".txt", ".age", ".token", ".pbe", ".escrow"}

// ShownPath returns the path of a secret's file for a message, or Redacted if nothing shows that it is a
// path: neither the file nor its first folder exists, and the file has no usual name.
func ShownPath(path string) string {
	if len(path) < shortestSecret || exists(path) || slices.Contains(usualNames, filepath.Base(path)) {
		return path
	}
	// The root does not count as a folder: base64 may begin with slashes.
	if _, below, found := strings.Cut(strings.TrimLeft(path, "/"), "/"); found && exists(strings.TrimSuffix(path, below)) {
		return path
	}
	return Redacted
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// ShownKeyPath is ShownPath for a secret that a program has encoded, and no person has chosen.
func ShownKeyPath(path string) string {
	if slices.Contains(keyExtensions, filepath.Ext(path)) && !strings.Contains(path, "\n") && Scrub(path) == path {
		return path
	}
	return ShownPath(path)
}

// WithShownPath returns the error of an operation on a file, with the path as show returns it.
// Other errors are returned as they are.
func WithShownPath(err error, show func(path string) string) error {
	if failed, ok := err.(*fs.PathError); ok {
		return &fs.PathError{Op: failed.Op, Path: show(failed.Path), Err: failed.Err}
	}
	return err
}

var (
	plainName   = regexp.MustCompile(`^([a-z][a-z0-9._-]{0,30}|[A-Z][A-Z_-]{0,30})$`)
	hexadecimal = regexp.MustCompile(`^[[:xdigit:]]{8,}$`)
)

// ShownName returns the name of a flag, setting, parameter or credential for a message, or Redacted if it
// does not look like one.
func ShownName(name string) string {
	if len(name) < shortestSecret || plainName.MatchString(name) && !hexadecimal.MatchString(name) {
		return name
	}
	return Redacted
}

// ShownSource returns the text of a source ([ParseSource]) for a message.
func ShownSource(source string) string {
	kind, rest, _ := strings.Cut(source, ":")
	_, notNumber := strconv.ParseUint(rest, 10, 16)
	switch {
	case source == "prompt", kind == "fd" && notNumber == nil:
		return source
	case kind == "file":
		return "file:" + ShownPath(rest)
	case kind == "credential":
		return "credential:" + ShownName(rest)
	}
	return Redacted
}

// marked matches secrets that say what they are, also if they were cut off or their lines were joined.
var marked = regexp.MustCompile(`(?s)-*BEGIN [A-Z0-9 ]*PRIVATE KEY-----.*?(-----END [A-Z0-9 ]*-----|$)` +
	`|(?i:AGE-SECRET-KEY-)[[:alnum:]-]{8,}|kcjoin1\.[[:alnum:]_-]{8,}|kc[ts]1\.[[:alnum:]_-][[:alnum:]._-]{15,}`)

// Scrub redacts private keys in PEM, age keys, tokens and sessions in a message. It is for those that were
// given where no secret is expected.
func Scrub(message string) string { return marked.ReplaceAllLiteralString(message, Redacted) }
