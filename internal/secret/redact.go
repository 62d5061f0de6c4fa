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

// minSecretLen is the length of the shortest PIN that tokens take.
const minSecretLen = 4

// wellKnownFileNames are the names that the manual gives to files with secrets.
var wellKnownFileNames = []string{"seal", "pin", "so-pin", "token", "passphrase", "password"}

// keyFileExtensions end the names of files, but no encoding of a key or a join token.
var keyFileExtensions = []string{".pem", ".key", ".pub", ".crt", ".der", ".p12", ".pfx", ".json", ".txt", ".age", ".token", ".pbe", ".escrow"}

// RedactPath returns the path of a secret's file for a message, or Redacted if nothing shows that it is a
// path: neither the file nor its first folder exists, and the file has no usual name.
func RedactPath(path string) string {
	if len(path) < minSecretLen || pathExists(path) || slices.Contains(wellKnownFileNames, filepath.Base(path)) {
		return path
	}
	// The root does not count as a folder: base64 may begin with slashes.
	if _, below, found := strings.Cut(strings.TrimLeft(path, "/"), "/"); found && pathExists(strings.TrimSuffix(path, below)) {
		return path
	}
	return Redacted
}

func pathExists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// RedactKeyPath is RedactPath for a secret that a program has encoded, and no person has chosen.
func RedactKeyPath(path string) string {
	if slices.Contains(keyFileExtensions, filepath.Ext(path)) && !strings.Contains(path, "\n") && Scrub(path) == path {
		return path
	}
	return RedactPath(path)
}

// RedactPathError returns the error of an operation on a file, with the path as show returns it.
// Other errors are returned as they are.
func RedactPathError(err error, show func(path string) string) error {
	if failed, ok := err.(*fs.PathError); ok {
		return &fs.PathError{Op: failed.Op, Path: show(failed.Path), Err: failed.Err}
	}
	return err
}

var (
	identifierPattern = regexp.MustCompile(`^([a-z][a-z0-9._-]{0,30}|[A-Z][A-Z_-]{0,30})$`)
	hexPattern        = regexp.MustCompile(`^[[:xdigit:]]{8,}$`)
)

// RedactName returns the name of a flag, setting, parameter or credential for a message, or Redacted if it
// does not look like one.
func RedactName(name string) string {
	if len(name) < minSecretLen || identifierPattern.MatchString(name) && !hexPattern.MatchString(name) {
		return name
	}
	return Redacted
}

// RedactSource returns the text of a source ([ParseSource]) for a message.
func RedactSource(source string) string {
	kind, rest, _ := strings.Cut(source, ":")
	_, notNumber := strconv.ParseUint(rest, 10, 16)
	switch {
	case source == "prompt", kind == "fd" && notNumber == nil:
		return source
	case kind == "file":
		return "file:" + RedactPath(rest)
	case kind == "credential":
		return "credential:" + RedactName(rest)
	}
	return Redacted
}

// knownSecretPattern matches secrets that say what they are, also if they were cut off or their lines were joined.
var knownSecretPattern = regexp.MustCompile(`(?s)-*BEGIN [A-Z0-9 ]*PRIVATE KEY-----.*?(-----END [A-Z0-9 ]*-----|$)` +
	`|(?i:AGE-SECRET-KEY-)[[:alnum:]-]{8,}|kcjoin1\.[[:alnum:]_-]{8,}|kc[ts]1\.[[:alnum:]_-][[:alnum:]._-]{15,}`)

// Scrub redacts private keys in PEM, age keys, tokens and sessions in a message. It is for those that were
// given where no secret is expected.
func Scrub(message string) string {
	return knownSecretPattern.ReplaceAllLiteralString(message, Redacted)
}
