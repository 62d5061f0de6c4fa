package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
)

// EscrowKeyPath returns the path of the age key that decrypts the caller's escrow file, or "" if there is none. If the
// caller's key is NAME.pem, this is NAME.key in the same directory, or else in the current directory.
func (a *App) EscrowKeyPath() string {
	base, found := strings.CutSuffix(a.keyPath(), personfile.OperatorKeyExtension)
	if !found {
		return ""
	}
	path := base + personfile.EscrowKeyExtension
	if _, err := os.Stat(path); err == nil {
		return path
	}
	// The current directory may have an unrelated file of that name, such as a TLS key.
	path = filepath.Base(path)
	if keys, encrypted := InspectEscrowKey(path); encrypted || keys != nil {
		return path
	}
	return ""
}

// InspectEscrowKey returns the unencrypted age keys in the file at path, or reports that the file is encrypted with
// age. It returns neither for any other file. It never prompts, and does not read from a pipe.
func InspectEscrowKey(path string) (keys []*age.X25519Identity, encrypted bool) {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > MaxKeyFile {
		return nil, false
	}
	content, _ := os.ReadFile(path) // an unreadable file yields no keys
	content = textfile.Plain(content)
	defer secret.Wipe(content)
	keys, _ = personfile.ParseEscrowKeys(string(content))
	return keys, callerkey.IsAgeEncrypted(content)
}

// WarnIfEscrowKeyExposed warns if the escrow key at path is unencrypted, and its directory has an escrow file that it
// decrypts. A command warns only once about each key.
func (a *App) WarnIfEscrowKeyExposed(path string) {
	keys, _ := InspectEscrowKey(path)
	if keys == nil {
		return
	}
	files, _ := escrowfile.List(filepath.Dir(path))
	if !slices.ContainsFunc(files, escrowfile.PreferEncryptedTo(keys)) {
		return
	}
	if absolute, err := filepath.Abs(path); err == nil && a.keys != nil {
		if _, warned := a.keys.warnedEscrowKeys.LoadOrStore(absolute, true); warned {
			return
		}
	}
	a.Infof("warning: %s is not encrypted and is beside its escrow file, so any copy of that directory reveals "+
		"a share of the DKEK: store them separately, or encrypt the key as docs/tasks/escrow.md#encrypt-the-escrow-key describes",
		path)
}

// WarnOfExposedEscrowKeys calls [App.WarnIfEscrowKeyExposed] for the NAME.key of everybody who has an escrow file in
// dir. Commands call it after they have written escrow files there.
func (a *App) WarnOfExposedEscrowKeys(dir string) {
	files, _ := escrowfile.List(dir)
	for _, f := range files {
		a.WarnIfEscrowKeyExposed(filepath.Join(dir, f.PersonName+personfile.EscrowKeyExtension))
	}
}

// ReadIdentities reads the age identities (private keys) from a file, which may be encrypted with a passphrase. It
// warns if the file is unencrypted and beside its escrow file.
func (a *App) ReadIdentities(ctx context.Context, path string) ([]*age.X25519Identity, error) {
	if err := fipsmode.Check("an escrow key", "X25519"); err != nil {
		return nil, err
	}
	content, err := a.ReadSecretKey(ctx, path)
	if errors.Is(err, callerkey.ErrPassphrase) {
		return nil, WithHint("check the passphrase; if you have forgotten it, pass --identity - "+
			"and type the escrow key that you wrote down", err)
	} else if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	found, err := personfile.ParseEscrowKeys(string(content))
	if err != nil {
		return nil, WithHint("specify a key file written by nodectl person new (NAME.key) or age-keygen, "+
			"or type the key exactly as you wrote it down",
			fmt.Errorf("%s: %w", path, err))
	}
	a.WarnIfEscrowKeyExposed(path)
	return found, nil
}
