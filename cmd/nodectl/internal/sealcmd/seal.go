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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns the nodectl seal command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("seal", "unseal a node, and create or verify a copy of its seal secret",
		a.SendSecretCommand("seal enter", api.SecretSeal, "seal secret",
			"unseal the local node by entering its seal secret"),
		sealNew(a), sealCopy(a), sealCheck(a))
}

func sealNew(a *cli.App) *cobra.Command {
	var out, name string
	c := &cobra.Command{
		Use: "new --out FILE", Short: "generate a seal secret and write it to a file", Args: cobra.NoArgs,
		Long: `Generates a seal secret, which encrypts a node's DKEK share on disk, and writes it
to FILE (mode 0600, never overwritten). Put FILE on removable media, and store it away
from the node. Its four lines of text can be printed or written down, and have check
digits that detect typing errors.

Then install the secret on the node's machine, as in the example. Every source of a
seal secret accepts the contents of FILE unchanged.`,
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
				return &usage.Error{Cause: err}
			}
			seal, err := secret.ReadKey(ctx, from, what)
			if err != nil {
				return cli.WithSourceHint(source, err)
			}
			defer seal.Wipe()
			if err := checkCopyIsRemovable(out); err != nil && out != "" {
				return err
			}
			return writeCopyAndReport(a, seal, out, name)
		},
	}
	c.Flags().StringVar(&source, "source", "prompt", cli.SourceHelp)
	addCopyFlags(c, &out, &name)
	return c
}

func addCopyFlags(c *cobra.Command, out, name *string) {
	c.Flags().StringVar(out, "out", "", "write the copy to `FILE`, on media that you store away from the node")
	c.Flags().StringVar(name, "name", "",
		"`NAME` of the node, for the comment in FILE; by default taken from the file's name")
}

// writeCopyAndReport validates the values of --out and --name, writes the copy and prints the result.
func writeCopyAndReport(a *cli.App, seal *secret.Bytes, out, name string) error {
	if out == "" {
		return usage.Errorf("--out FILE is required")
	}
	if name == "" {
		name = usage.NameFromPath(out)
	}
	if err := usage.CheckName(name); err != nil {
		return err
	}
	if err := settings.CheckMounted("seal secret", out); err != nil {
		return err
	}
	if err := WriteCopy(a, seal, out, name); err != nil {
		return err
	}
	return a.PrintResult(map[string]string{"name": name, "out": out}, func(io.Writer) {})
}

// CheckCopyPath returns an error if a new copy of the seal secret at path would be on the node's own disk. stored is
// the file from which the node reads the secret. If that is unencrypted and on the same disk, as in a test cluster, the
// copy reveals nothing more, and the node's status reports the weakness.
func CheckCopyPath(path, dataDir string, stored settings.SecretFile) error {
	isPlainFile := stored.Path != "" && !stored.InTPM()
	if isPlainFile && settings.SameDisk(stored.Path, path) && settings.SameDisk(stored.Path, dataDir) {
		return nil
	}
	return checkCopyIsRemovable(path, dataDir)
}

func checkCopyIsRemovable(path string, nodePaths ...string) error {
	if err := settings.CheckRemovable("copy of the seal secret", path, nodePaths...); err != nil {
		return cli.WithHint(settings.MountHint+"; without one, "+
			"use a directory in /dev/shm, and move the file to another machine before the next reboot", err)
	}
	return nil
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
	a.Infof("wrote the seal secret to %s: store this copy away from the node's disk", out)
	return nil
}

func sealCheck(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "check [FILE]", Short: "verify a copy of the local node's seal secret",
		Args: cobra.MaximumNArgs(1),
		Long: `Checks that the copy in FILE matches the local node's seal secret. Without FILE, the
command prompts for the copy. The secret is sent over the node's Unix socket, and is
not displayed.

The node records the time of the check. Until a copy has been checked, nodectl cluster
status warns that there may be none.

If the node is waiting for its seal secret, this command also unseals it.`,
		Example: `  nodectl seal check /media/usb/a.seal
  nodectl seal check`,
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
			return a.ReportSuccess(health,
				"the copy matches the node's seal secret: store it away from the node's disk")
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
			"find the correct copy, or create one while the node is still running; "+
				"see docs/repair/repair-start.md#restore-the-seal-secret",
			errors.New("the copy does not match the node's seal secret"))
	}
	return err
}
