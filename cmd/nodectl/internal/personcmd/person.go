// Package personcmd implements nodectl person, which creates a person's two keys: an operator key that signs approvals,
// and an age key that decrypts their escrow file. The person file, NAME.person, holds the name and both public keys.
package personcmd

import (
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"path/filepath"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/caller/callerkey"
	"github.com/keycustodian/keycustodian/internal/caller/personfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// Command returns the nodectl person command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("person", "generate keys for an operator or a holder of an escrow file", personNew(a))
}

// Read reads and parses the person file at path.
func Read(ctx context.Context, a *cli.App, path string) (personfile.Person, error) {
	const hint = "pass the NAME.person file written by nodectl person new"
	content, err := a.ReadInput(ctx, path, cli.MaxKeyFile, hint)
	if err != nil {
		return personfile.Person{}, err
	}
	p, err := personfile.Parse(content)
	if err != nil {
		return p, cli.WithHint(hint, fmt.Errorf("%s: %w", path, err))
	}
	return p, nil
}

// keyEncryption holds the flags that select which of a person's new keys have a passphrase.
type keyEncryption struct {
	noPassphrase, encryptEscrowKey bool
}

// check rejects --encrypt-escrow-key if the command would leave the escrow key at path unencrypted.
func (e keyEncryption) check(path string) error {
	if !e.encryptEscrowKey {
		return nil
	}
	if e.noPassphrase {
		return cli.UsageErrorf("--encrypt-escrow-key cannot be combined with --no-passphrase")
	}
	if keys, _ := cli.InspectEscrowKey(path); keys != nil {
		return cli.WithHint("encrypt the existing key with age -p, as docs/tasks/escrow.md#encrypt-the-escrow-key describes",
			fmt.Errorf("%s already exists without a passphrase, and is never overwritten", path))
	}
	return nil
}

func personNew(a *cli.App) *cobra.Command {
	var dir string
	var encryption keyEncryption
	c := &cobra.Command{
		Use: "new NAME", Short: "generate a person's keys, and a public file to share", Args: cobra.ExactArgs(1),
		Long: `Writes three files. NAME.pem is the operator key, which signs approvals and is
encrypted with a passphrase. NAME.key is the escrow key, in age format, which decrypts
the person's escrow file. NAME.person contains the name and both public keys. Send it
to the people who set up the cluster.

By default NAME.key has no passphrase, because it may go unused for years.
--encrypt-escrow-key encrypts it with the operator key's passphrase, or with a new one
if that key has none. Write the passphrase down, and store it separately from the keys.

Existing key files are reused, and never overwritten. With --key, the specified key
is used instead of NAME.pem.`,
		Example: `  nodectl person new alice
  nodectl person new alice --encrypt-escrow-key
  nodectl person new bob --key ssh-agent:yubikey`,
		RunE: func(c *cobra.Command, args []string) error {
			name, base := args[0], filepath.Join(dir, args[0])
			if err := cli.CheckName(name); err != nil {
				return err
			}
			if len(name) > dkek.MaxPersonNameLen {
				return cli.UsageErrorf("a person's name must have at most %d characters", dkek.MaxPersonNameLen)
			}
			if err := encryption.check(base + personfile.EscrowKeyExtension); err != nil {
				return err
			}
			path := base + personfile.Extension
			if !cli.IsMissingOrEmpty(path) {
				a.Infof("%s already exists: nothing was changed", path)
			} else if err := createFiles(c.Context(), a, name, base, encryption); err != nil {
				return err
			}
			p, err := Read(c.Context(), a, path)
			if err != nil {
				return err
			}
			fingerprint := p.Operator().Fingerprint().String()
			result := map[string]string{
				"name": p.Name, "fingerprint": fingerprint, "recipient": p.Recipient, "public": path,
			}
			return a.PrintResult(result, func(w io.Writer) {
				cli.Row(w, "operator key", fingerprint)
				cli.Row(w, "escrow key", p.Recipient)
			})
		},
	}
	c.Flags().StringVar(&dir, "dir", "", "write the files to `DIR`; by default the current directory")
	c.Flags().BoolVar(&encryption.noPassphrase, "no-passphrase", false, "do not encrypt NAME.pem")
	c.Flags().BoolVar(&encryption.encryptEscrowKey, "encrypt-escrow-key", false,
		"also encrypt NAME.key, with the operator key's passphrase")
	return c
}

// createFiles creates any missing keys and the person file, whose paths are base plus an extension. It writes the
// person file last, so that this file exists only if both keys do.
func createFiles(ctx context.Context, a *cli.App, name, base string, e keyEncryption) (err error) {
	// Package age would silently generate a key without a public key.
	if err := fipsmode.Check("an escrow key", "X25519"); err != nil {
		return err
	}
	a.SharePassphrase()
	p := personfile.Person{Name: name}
	p.Public, err = ensureOperatorKey(ctx, a, name, base+personfile.OperatorKeyExtension, e.noPassphrase)
	if err != nil {
		return err
	}
	if p.Recipient, err = ensureEscrowKey(ctx, a, base+personfile.EscrowKeyExtension, e.encryptEscrowKey); err != nil {
		return err
	}
	if err := atomicfile.Write(base+personfile.Extension, p.Encode(), 0o644); err != nil {
		return err
	}
	a.Infof("wrote %s, which is public: give it to the operators, and to whoever sets up a node",
		base+personfile.Extension)
	return nil
}

// ensureOperatorKey returns the operator's public key in DER. It uses the key specified by --key, or else the key at
// path, which it generates if the file is missing or empty. To load an existing file, it sets a.Key to path.
func ensureOperatorKey(ctx context.Context, a *cli.App, name, path string, unencrypted bool) (spki []byte, err error) {
	if a.Key == "" && !cli.IsMissingOrEmpty(path) {
		a.Key = path
	}
	if a.Key != "" {
		key, err := a.LoadKey(ctx)
		if err != nil {
			return nil, err
		}
		return x509.MarshalPKIXPublicKey(key.Public())
	}
	var passphrase secret.Source
	if !unencrypted {
		passphrase = a.NewKeyPassphrase
	}
	private, public, _, err := cli.GenerateKey(ctx, name, passphrase)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(private)
	cli.RemoveIfEmpty(path)
	if err := cli.WritePrivate(path, private); err != nil {
		return nil, err
	}
	a.Infof("wrote %s, your operator key: keep it secret, and keep a copy", path)
	_, spki, err = callerkey.ParsePublic(public)
	return spki, err
}

// ensureEscrowKey returns the recipient (public key) of the age key at path, which it generates if the file is missing
// or empty. If encrypt is true, a generated key is encrypted with a passphrase.
func ensureEscrowKey(ctx context.Context, a *cli.App, path string, encrypt bool) (string, error) {
	if cli.IsMissingOrEmpty(path) {
		identity, err := age.GenerateX25519Identity()
		if err != nil {
			return "", err
		}
		text := fmt.Appendf(nil, "# public key: %s\n%s\n", identity.Recipient(), identity)
		defer secret.Wipe(text)
		if encrypt {
			if text, err = cli.EncryptKey(ctx, text, a.NewKeyPassphrase); err != nil {
				return "", err
			}
		}
		cli.RemoveIfEmpty(path)
		if err := cli.WritePrivate(path, text); err != nil {
			return "", err
		}
		a.Infof("wrote %s, your escrow key: keep it secret, and store it separately from your escrow file", path)
		if encrypt {
			a.Infof("write the passphrase down, and store it separately: %s is useless without it", path)
		}
	}
	found, err := a.ReadIdentities(ctx, path)
	if err != nil {
		return "", err
	}
	return found[0].Recipient().String(), nil
}
