package operatorcmd

import (
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"filippo.io/age"
	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
)

// PersonCommand returns the nodectl person command.
func PersonCommand(a *cli.App) *cobra.Command {
	return cli.GroupCommand("person", "generate keys for an operator or a holder of an escrow file", personNew(a))
}

func personNew(a *cli.App) *cobra.Command {
	var dir string
	var noPassphrase bool
	c := &cobra.Command{
		Use: "new NAME", Short: "generate a person's keys, and a public file to share", Args: cobra.ExactArgs(1),
		Long: `Writes three files. NAME.pem is the operator key, which signs approvals. NAME.key is
the escrow key, in age format, which decrypts the person's escrow file. One passphrase
encrypts both. NAME.person contains the name and both public keys. Send it to the
people who set up the cluster.

On a terminal, the command also shows the escrow key for you to write down. Typed into
a file, or into --identity -, that text opens your escrow file without the passphrase.
To see it again, repeat the command.

Existing keys are reused, and an unencrypted NAME.key is encrypted. With --key, the
specified key is used instead of NAME.pem.`,
		Example: `  nodectl person new alice
  nodectl person new bob --key ssh-agent:yubikey`,
		RunE: func(c *cobra.Command, args []string) error {
			name, base := args[0], filepath.Join(dir, args[0])
			if err := usage.CheckName(name); err != nil {
				return err
			}
			if len(name) > dkek.MaxPersonNameLen {
				return usage.Errorf("a person's name must have at most %d characters", dkek.MaxPersonNameLen)
			}
			a.SharePassphrase()
			path, keyPath := base+personfile.Extension, base+personfile.EscrowKeyExtension
			var err error
			switch {
			case cli.IsMissingOrEmpty(path):
				err = createFiles(c.Context(), a, name, base, noPassphrase)
			case !noPassphrase && canShowSecret(a) && !cli.IsMissingOrEmpty(keyPath):
				err = showEscrowKey(c.Context(), a, name, base)
			default:
				a.Infof("%s already exists: nothing was changed", path)
			}
			if err != nil {
				return err
			}
			p, err := a.ReadPerson(c.Context(), path)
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
	c.Flags().BoolVar(&noPassphrase, "no-passphrase", false, "do not encrypt NAME.pem and NAME.key")
	return c
}

// createFiles creates any missing keys and the person file, whose paths are base plus an extension. It writes the
// person file last, so that this file exists only if both keys do.
func createFiles(ctx context.Context, a *cli.App, name, base string, noPassphrase bool) (err error) {
	// Package age would silently generate a key without a public key.
	if err := fipsmode.Check("an escrow key", "X25519"); err != nil {
		return err
	}
	p := personfile.Person{Name: name}
	p.Public, err = ensureOperatorKey(ctx, a, name, base+personfile.OperatorKeyExtension, noPassphrase)
	if err != nil {
		return err
	}
	if p.Recipient, err = ensureEscrowKey(ctx, a, base+personfile.EscrowKeyExtension, noPassphrase); err != nil {
		return err
	}
	if err := atomicfile.Write(base+personfile.Extension, p.Encode(), 0o644); err != nil {
		return err
	}
	a.Infof("wrote %s, which is public: give it to the operators, and to whoever sets up a node",
		base+personfile.Extension)
	return nil
}

// showEscrowKey shows the escrow key of an existing person, and encrypts its file if necessary.
func showEscrowKey(ctx context.Context, a *cli.App, name, base string) error {
	// Unlocking the operator key supplies the passphrase, so that both keys have the same one.
	if path := base + personfile.OperatorKeyExtension; !cli.IsMissingOrEmpty(path) {
		if _, err := ensureOperatorKey(ctx, a, name, path, false /* unencrypted */); err != nil {
			return err
		}
	}
	_, err := ensureEscrowKey(ctx, a, base+personfile.EscrowKeyExtension, false /* noPassphrase */)
	return err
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
// or empty. Unless noPassphrase is set, it leaves the file encrypted, and shows the key to be written down.
func ensureEscrowKey(ctx context.Context, a *cli.App, path string, noPassphrase bool) (_ string, err error) {
	var identities []*age.X25519Identity
	if cli.IsMissingOrEmpty(path) {
		identities, err = generateEscrowKey(ctx, a, path, noPassphrase)
	} else if identities, _ = cli.InspectEscrowKey(path); identities != nil && !noPassphrase {
		err = encryptEscrowKey(ctx, a, path)
	} else {
		identities, err = a.ReadIdentities(ctx, path)
	}
	if err != nil {
		return "", err
	}
	switch {
	case noPassphrase:
	case canShowSecret(a):
		a.Infof("write down your escrow key, which works even if you forget the passphrase, and lock the paper away:")
		fmt.Fprint(a.Err, personfile.FormatEscrowKey(identities[0]))
	default:
		a.Infof("if you forget the passphrase, %s is lost: repeat this command on a terminal to write the key down", path)
	}
	return identities[0].Recipient().String(), nil
}

func generateEscrowKey(ctx context.Context, a *cli.App, path string, noPassphrase bool) ([]*age.X25519Identity, error) {
	//lint:ignore SA1019 escrow keys are X25519 keys
	identity, err := age.GenerateX25519Identity()
	if err != nil {
		return nil, err
	}
	text := fmt.Appendf(nil, "# public key: %s\n%s\n", identity.Recipient(), identity)
	defer secret.Wipe(text)
	if !noPassphrase {
		if text, err = cli.EncryptKey(ctx, text, a.NewKeyPassphrase); err != nil {
			return nil, err
		}
	}
	cli.RemoveIfEmpty(path)
	if err := cli.WritePrivate(path, text); err != nil {
		return nil, err
	}
	a.Infof("wrote %s, your escrow key: keep it secret, and store it separately from your escrow file", path)
	return []*age.X25519Identity{identity}, nil
}

// encryptEscrowKey replaces the unencrypted file at path with its encryption.
func encryptEscrowKey(ctx context.Context, a *cli.App, path string) error {
	text, err := a.ReadSecretKey(ctx, path)
	if err != nil {
		return err
	}
	defer secret.Wipe(text)
	encrypted, err := cli.EncryptKey(ctx, text, a.NewKeyPassphrase)
	if err != nil {
		return err
	}
	if err := atomicfile.Write(path, encrypted, 0o600); err != nil {
		return err
	}
	a.Infof("encrypted %s with the passphrase: its earlier copies are still unencrypted", path)
	return nil
}

// canShowSecret reports whether stderr is a terminal that a person reads. A program that requests JSON may provide a
// terminal too, and log what appears on it.
func canShowSecret(a *cli.App) bool {
	file, isFile := a.Err.(*os.File)
	return isFile && term.IsTerminal(int(file.Fd())) && a.Output != "json"
}
