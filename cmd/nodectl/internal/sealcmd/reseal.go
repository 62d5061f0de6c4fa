package sealcmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// ResealCommand returns the command "nodectl device reseal", which replaces a node's seal secret.
func ResealCommand(a *cli.App) *cobra.Command {
	var configPath string
	present := cli.SecretInput{Name: "current seal secret", IsSealSecret: true}
	next := cli.SecretInput{Name: "new seal secret", IsSealSecret: true}
	c := &cobra.Command{
		Use: "reseal", Short: "change a node's seal secret, over its Unix socket",
		Args: cobra.NoArgs,
		Long: `Re-encrypts the node's key, DKEK share and software device with a new seal secret, and
stores that secret where the node reads it: in the TPM or in a file. If --new names a
file that does not exist, the command generates the secret and writes your copy there.

The node may restart at any point. If the command is interrupted, repeat it. If it
cannot replace the stored secret, as in a container, do that yourself and restart the
node. An embedded node obtains its secret in a way that the command cannot know.`,
		Example: `  nodectl device reseal --present file:/media/usb/a.seal --new file:/media/usb/new/a.seal`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			node, err := LoadLocalNode(ctx, a, configPath)
			if err != nil {
				return err
			}
			if present.Value, err = present.Read(ctx); err != nil {
				return err
			}
			defer present.Value.Wipe()
			result, err := reseal(ctx, a, node, present, next)
			if err != nil {
				return hints.WrapIfCode(api.CodeNotAllowed, presentHint, err)
			}
			return a.ReportSuccess(api.Ack{}, "%s", result)
		},
	}
	c.Flags().StringVar(&present.Source, "present", "prompt", "the current seal secret, "+cli.SourceHelp)
	c.Flags().StringVar(&next.Source, "new", "prompt", "the new seal secret, "+cli.SourceHelp)
	c.Flags().StringVar(&configPath, "config", "", "the node's configuration `FILE`; by default "+settings.ServiceConfig)
	cli.RejectEmpty(c, "config")
	return c
}

const presentHint = "pass the node's current seal secret with --present"

// reseal changes the node's seal secret from present.Value, and describes the result. Whichever step a restart
// interrupts, the machine stores a secret with which the node starts:
//
//  1. The copy of the new secret is written.
//  2. The node prepares the change, and from then on starts with either secret.
//  3. The machine's stored secret is replaced.
//  4. The node re-encrypts its files, and from then on starts only with the new secret.
func reseal(
	ctx context.Context, a *cli.App, node LocalNode, present, next cli.SecretInput,
) (result string, err error) {
	stored := settings.LocateSeal(&node.Config, node.Path)
	copyPath, hasCopy := strings.CutPrefix(next.Source, "file:")
	if hasCopy && node.Path != "" && cli.IsMissingOrEmpty(copyPath) {
		if err := generateCopy(a, copyPath, node, stored); err != nil {
			return "", err
		}
	}
	if next.Value, err = next.Read(ctx); err != nil {
		return "", err
	}
	defer next.Value.Wipe()

	if stored.Path != "" {
		if err := prepareAndStore(ctx, a, stored, present, next); err != nil {
			return "", err
		}
	}
	if err := a.SendSecrets(ctx, api.DeviceReseal, &api.Ack{}, present, next); err != nil {
		return "", err
	}
	if stored.Path == "" {
		return "changed the seal secret: the node requires the new one at its next start", nil
	}
	if hasCopy {
		if err := a.SendSecrets(ctx, api.SecretSeal, &api.Health{}, next); err != nil { // records that a copy exists
			return "", err
		}
	}
	return "changed the seal secret and stored it in " + stored.Path + ": the old one no longer unseals this node", nil
}

// generateCopy writes a new seal secret for the node to path.
func generateCopy(a *cli.App, path string, node LocalNode, stored settings.SecretFile) error {
	if err := CheckCopyPath(path, node.Dir, stored); err != nil {
		return err
	}
	seal := secret.Random(secret.KeySize)
	defer seal.Wipe()
	cli.RemoveIfEmpty(path)
	return WriteCopy(a, seal, path, node.Name)
}

// prepareAndStore makes the node accept the next secret at start-up, and then replaces the stored secret with it.
func prepareAndStore(ctx context.Context, a *cli.App, stored settings.SecretFile, present, next cli.SecretInput) error {
	current, storeErr := stored.ReadSeal(ctx)
	defer current.Wipe()
	switch {
	case cli.IsMissingOrEmpty(stored.Path): // the service obtains its credential elsewhere
	case storeErr != nil:
		return cli.WithHint("nothing was changed: run the command as root", storeErr)
	case current.Equal(next.Value): // an interrupted run or the user has stored it
		return nil
	case !current.Equal(present.Value):
		// A third secret is that of an unfinished change, which the node would stop accepting if another were prepared.
		return cli.WithHint(presentHint+"; if an earlier change was interrupted, repeat it with the same --new",
			fmt.Errorf("%s contains neither of the two secrets: nothing was changed", stored.Path))
	}
	if err := a.SendSecrets(ctx, api.DeviceResealPrepare, &api.Ack{}, present, next); err != nil {
		return err
	}
	if storeErr == nil {
		storeErr = stored.ReplaceSeal(ctx, next.Value)
	}
	if storeErr != nil { // for example, the file is a container's read-only secret
		return cli.WithHint("store the new secret where the node reads it, and restart the node, "+
			"which then completes the change",
			fmt.Errorf("the node now starts with either secret, but %s could not be replaced: %w", stored.Path, storeErr))
	}
	return nil
}
