// Package sealcmd implements nodectl seal, which creates, copies, checks and enters a node's seal secret.
//
// The seal secret is the key that encrypts the secrets on a node's disk. A copy is a printable text file with check
// digits, which people store away from the node.
package sealcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns the nodectl seal command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("seal", "unseal a node, and make or check a copy of its seal secret",
		a.SendSecretCommand("seal enter", api.SecretSeal, "seal secret",
			"unseal a node with its seal secret, over its socket"),
		sealNew(a), sealCopy(a), sealCheck(a))
}

func sealNew(a *cli.App) *cobra.Command {
	var out, name string
	c := &cobra.Command{
		Use: "new --out FILE", Short: "make a seal secret, as the copy that people keep", Args: cobra.NoArgs,
		Long: `Generates a seal secret and writes it to FILE (mode 0600, never overwritten), on a
medium that does not stay in the node's machine. FILE is text of four lines, which can
be printed, or written down, and typed in again: each line has check digits.

Then give the secret to the machine. Wherever a node reads a seal secret, it reads
FILE as it is.`,
		Example: `  nodectl seal new --out /media/usb/a.seal
  systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 /media/usb/a.seal /etc/keycustodian/seal.cred`,
		RunE: func(c *cobra.Command, _ []string) error {
			seal := secret.Random(secret.KeySize)
			defer seal.Wipe()
			return writeCopyAndReport(a, seal, out, name)
		},
	}
	addCopyFlags(c, &out, &name)
	return c
}

func sealCopy(a *cli.App) *cobra.Command {
	var out, name, source string
	c := &cobra.Command{
		Use: "copy --source SOURCE --out FILE", Short: "write a copy of an existing seal secret", Args: cobra.NoArgs,
		Long: `Writes the existing seal secret of a node to FILE, in the format of nodectl seal new.`,
		Example: `  systemd-creds decrypt --name=seal /etc/keycustodian/seal.cred - | ` +
			`nodectl seal copy --source fd:0 --out /media/usb/a.seal
  nodectl seal copy --source file:/run/seal --out /media/usb/a.seal`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			const what = "seal secret"
			from, err := secret.ParseSource(source, what)
			if err != nil {
				return &cli.UsageError{Cause: err}
			}
			seal, err := secret.ReadKey(ctx, from, what)
			if err != nil {
				return cli.WithSourceHint(source, err)
			}
			defer seal.Wipe()
			return writeCopyAndReport(a, seal, out, name)
		},
	}
	c.Flags().StringVar(&source, "source", "prompt", cli.SourceHelp)
	addCopyFlags(c, &out, &name)
	return c
}

func addCopyFlags(c *cobra.Command, out, name *string) {
	c.Flags().StringVar(out, "out", "", "`FILE` to write, on a medium that is kept apart from the node")
	c.Flags().StringVar(name, "name", "",
		"`NAME` of the node, for the comment in FILE; by default taken from the file's name")
}

// writeCopyAndReport validates the values of --out and --name, writes the copy and prints the result.
func writeCopyAndReport(a *cli.App, seal *secret.Bytes, out, name string) error {
	if out == "" {
		return cli.UsageErrorf("want --out FILE")
	}
	if name == "" {
		name = cli.NameFromPath(out)
	}
	if err := cli.CheckName(name); err != nil {
		return err
	}
	if err := WriteCopy(a, seal, out, name); err != nil {
		return err
	}
	return a.PrintResult(map[string]string{"name": name, "out": out}, func(io.Writer) {})
}

// WriteCopy writes a copy of a node's seal secret to a new file that only its owner can read.
func WriteCopy(a *cli.App, seal *secret.Bytes, out, name string) error {
	text, err := secret.FormatPaperCopy(seal,
		fmt.Sprintf("keycustodian: seal secret of node %s, %s. With it, that node's disk can be read: keep them apart.",
			name, time.Now().Format(time.DateOnly)))
	if err != nil {
		return err
	}
	defer text.Wipe()
	text.With(func(p []byte) { err = cli.WritePrivate(out, p) })
	if err != nil {
		return err
	}
	a.Infof("wrote %s: keep it where the node's disk is not", out)
	return nil
}

func sealCheck(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "check [FILE]", Short: "compare a copy with the node's own seal secret, over its socket",
		Args: cobra.MaximumNArgs(1),
		Long: `Asks the node to compare a copy with its own seal secret. The node remembers when
this was done; until then, nodectl cluster status warns that there may be no copy.
Without FILE you type the copy in. The secret goes over the node's own socket, and
is not shown.

A node that waits for its seal secret gets it from this command.`,
		Example: `  nodectl --addr unix:/run/keycustodian/socket seal check /media/usb/a.seal
  nodectl --addr unix:/run/keycustodian/socket seal check`,
		RunE: func(c *cobra.Command, files []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			source := "prompt"
			if len(files) > 0 {
				source = "file:" + files[0]
			}
			health, err := CheckCopy(ctx, a, source)
			if err != nil {
				return err
			}
			return a.ReportSuccess(health, "this is the node's seal secret: keep the copy apart from its disk")
		},
	}
	return c
}

// CheckCopy sends the copy from source to the local node, which compares it with its seal secret. A node that is still
// waiting for its secret uses the copy to unseal.
func CheckCopy(ctx context.Context, a *cli.App, source string) (health api.Health, err error) {
	err = a.SendSecrets(ctx, api.SecretSeal, &health,
		cli.SecretInput{Name: "seal secret", Source: source, IsSealSecret: true})
	return health, withMismatchHint(err)
}

// withMismatchHint replaces the node's error for a mismatched copy with one that has a hint. Other errors pass through.
func withMismatchHint(err error) error {
	var apiErr *api.Error
	if errors.As(err, &apiErr) && apiErr.Code == api.CodeWrongState {
		return cli.WithHint(
			"find the right copy, or make one now, while the node runs: docs/repair/repair-start.md#restore-the-seal-secret",
			errors.New("this is another seal secret than the node's"))
	}
	return err
}
