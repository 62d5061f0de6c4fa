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

// Users sometimes pass a secret where a path or a name is expected, for example a passphrase in
// place of the file that contains it. An error such as "open hunter2: no such file" would then
// print the secret. The functions in this file use heuristics to decide which input is safe to
// quote in a message, and replace the rest with [Redacted].

// Redacted is the placeholder that replaces input which may be a secret.
const Redacted = "[redacted]"

// minSecretLen is a common minimum length for the PIN of a PKCS #11 token. Shorter input is
// assumed not to be a secret.
const minSecretLen = 4

// wellKnownFileNames are the names that the manual uses for files that contain secrets.
var wellKnownFileNames = []string{"seal", "pin", "so-pin", "token", "passphrase", "password"}

// keyFileExtensions are suffixes that identify a file name, because an encoded key or join token
// does not end in any of them.
var keyFileExtensions = []string{
	".pem", ".key", ".pub", ".crt", ".der", ".p12", ".pfx", ".json", ".txt", ".age", ".token", ".pbe", ".escrow",
}

// RedactPath returns path if there is evidence that it is a path and not a secret, and [Redacted]
// otherwise. A path is returned unchanged if it is too short to be a secret, if it exists, if it
// ends in a well-known file name, or if its first directory exists.
func RedactPath(path string) string {
	if len(path) < minSecretLen || pathExists(path) || slices.Contains(wellKnownFileNames, filepath.Base(path)) {
		return path
	}
	// For "/etc/app/x", firstDir is "/etc/". The root does not count as the first directory: it always
	// exists, and a secret in base64 may begin with slashes.
	_, rest, hasDir := strings.Cut(strings.TrimLeft(path, "/"), "/")
	firstDir := strings.TrimSuffix(path, rest)
	if hasDir && pathExists(firstDir) {
		return path
	}
	return Redacted
}

func pathExists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// RedactKeyPath is like [RedactPath], for the path of a machine-encoded secret such as a private
// key or a join token. Unlike a passphrase, such a secret does not resemble a file name. A path
// with a known extension is therefore also returned unchanged, unless it has several lines or
// contains a secret that [Scrub] recognises.
func RedactKeyPath(path string) string {
	if slices.Contains(keyFileExtensions, filepath.Ext(path)) && !strings.Contains(path, "\n") && Scrub(path) == path {
		return path
	}
	return RedactPath(path)
}

// RedactPathError returns a copy of a [*fs.PathError] whose path has been passed through redact,
// typically [RedactPath] or [RedactKeyPath]. Any other error is returned unchanged, even if it
// wraps a PathError.
func RedactPathError(err error, redact func(path string) string) error {
	if pathErr, ok := err.(*fs.PathError); ok {
		return &fs.PathError{Op: pathErr.Op, Path: redact(pathErr.Path), Err: pathErr.Err}
	}
	return err
}

var (
	// identifierPattern matches names of up to 31 characters in one case, such as "so-pin" or "SO_PIN".
	identifierPattern = regexp.MustCompile(`^([a-z][a-z0-9._-]{0,30}|[A-Z][A-Z_-]{0,30})$`)

	// hexPattern matches hexadecimal text that is long enough to be a secret, such as an SO-PIN.
	hexPattern = regexp.MustCompile(`^[[:xdigit:]]{8,}$`)
)

// RedactName returns name if it looks like the name of a flag, setting, parameter or credential, or
// is too short to be a secret. Otherwise it returns [Redacted].
func RedactName(name string) string {
	if len(name) < minSecretLen || (identifierPattern.MatchString(name) && !hexPattern.MatchString(name)) {
		return name
	}
	return Redacted
}

// RedactSource returns a source specification such as "file:PATH" (see [ParseSource]) with any part
// that may be a secret redacted. Text in none of the known forms is redacted entirely.
func RedactSource(spec string) string {
	kind, arg, _ := strings.Cut(spec, ":")
	// The argument of "fd:" is safe to quote if it is a decimal number of at most 16 bits, like a file descriptor.
	_, numberErr := strconv.ParseUint(arg, 10, 16)
	switch {
	case spec == "prompt", kind == "fd" && numberErr == nil:
		return spec
	case kind == "file":
		return "file:" + RedactPath(arg)
	case kind == "credential":
		return "credential:" + RedactName(arg)
	}
	return Redacted
}

// knownSecretPattern matches secrets that have a recognisable prefix, even if they are truncated or
// their lines have been joined: PEM private keys, age secret keys, join tokens ("kcjoin1."), client
// tokens ("kct1.") and login sessions ("kcs1.").
var knownSecretPattern = regexp.MustCompile(`(?s)-*BEGIN [A-Z0-9 ]*PRIVATE KEY-----.*?(-----END [A-Z0-9 ]*-----|$)` +
	`|(?i:AGE-SECRET-KEY-)[[:alnum:]-]{8,}|kcjoin1\.[[:alnum:]_-]{8,}|kc[ts]1\.[[:alnum:]_-][[:alnum:]._-]{15,}`)

// Scrub replaces each PEM private key, age secret key, join token, client token and login session
// in message with [Redacted]. It catches secrets that were passed where no secret is expected, and
// that a message then quotes.
func Scrub(message string) string {
	return knownSecretPattern.ReplaceAllLiteralString(message, Redacted)
}
