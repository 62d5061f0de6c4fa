package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/internal/caller/personfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// EscrowKeyPath returns the path of the age key that "nodectl person new" wrote next to the caller's key, or "" if
// there is none. That age key decrypts the caller's escrow file.
func (a *App) EscrowKeyPath() string {
	base, found := strings.CutSuffix(a.keyPath(), personfile.OperatorKeyExtension)
	if _, err := os.Stat(base + personfile.EscrowKeyExtension); err != nil || !found {
		return ""
	}
	return base + personfile.EscrowKeyExtension
}

// ReadIdentities reads the age identities (private keys) from a file, which may be encrypted with a passphrase.
func (a *App) ReadIdentities(ctx context.Context, path string) ([]*age.X25519Identity, error) {
	if err := fipsmode.Check("an escrow key", "X25519"); err != nil {
		return nil, err
	}
	content, err := a.ReadSecretKey(ctx, path)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	found, err := parseIdentities(string(content))
	if err != nil {
		return nil, WithHint("specify a key file written by nodectl person new (NAME.key) or age-keygen",
			fmt.Errorf("%s: %w", path, err))
	}
	return found, nil
}

// parseIdentities parses X25519 age keys, one per line. It skips other lines, including keys of other types, but fails
// if it finds no X25519 key or a malformed one. Errors never quote a line, since it may be secret.
func parseIdentities(text string) (found []*age.X25519Identity, err error) {
	noKeyErr := errors.New("the file contains no age key (AGE-SECRET-KEY-1...)")
	lineNumber := 0
	for line := range strings.Lines(text) {
		lineNumber++
		// In concatenated files, any line can start with a byte-order mark.
		line = strings.ToUpper(strings.TrimSpace(strings.TrimPrefix(line, "\uFEFF")))
		switch {
		case strings.HasPrefix(line, "AGE-SECRET-KEY-1"):
			identity, err := age.ParseX25519Identity(line)
			if err != nil {
				return nil, fmt.Errorf("line %d: invalid age key: a character is wrong or missing", lineNumber)
			}
			found = append(found, identity)
		case strings.HasPrefix(line, "AGE-PLUGIN-"), strings.HasPrefix(line, "AGE-SECRET-KEY-PQ-1"):
			noKeyErr = fmt.Errorf("line %d: unsupported type of age key: "+
				"an escrow key must begin with AGE-SECRET-KEY-1", lineNumber)
		case strings.HasPrefix(line, "-----BEGIN"):
			noKeyErr = fmt.Errorf("line %d: this is a PEM file, not an age key (AGE-SECRET-KEY-1...)", lineNumber)
		}
	}
	if len(found) == 0 {
		return nil, noKeyErr
	}
	return found, nil
}
