package dkekcmd

import (
	"cmp"
	"context"
	"io"
	"path/filepath"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// retireFlags holds the flags of "dkek reshare --retire", which erases the shares of the former DKEK after a rekey.
// A key that the rekey missed would then be lost, so the command first compares a backup from before the rekey with
// one from after it.
type retireFlags struct {
	enabled, noCompare   bool
	oldBackup, newBackup string

	escrowPath, escrowKeyPath string // the values of --escrow and --identity
}

func (f *retireFlags) register(a *cli.App, c *cobra.Command) {
	c.Flags().BoolVar(&f.enabled, "retire", false,
		"also erase the shares of the former DKEK, as the last step of a rekey")
	c.Flags().StringVar(&f.oldBackup, "before", "",
		"with --retire, the backup `FILE` from before the rekey, or its directory")
	c.Flags().StringVar(&f.newBackup, "backup", "",
		"with --retire, a backup `FILE` from after the rekey, or its directory; the file is created if missing")
	c.Flags().BoolVar(&f.noCompare, "no-compare", false,
		"with --retire, skip comparing backups; use if the --before backup is lost or an older one was restored")
	c.Flags().StringVar(&f.escrowPath, "escrow", "", "your new escrow `FILE`, or its directory")
	c.Flags().StringVar(&f.escrowKeyPath, "identity", "", "`KEYFILE` with your escrow key")
	c.Flags().BoolVar(&a.Yes, "yes", false, "with --retire, do not prompt for confirmation")
}

// validate returns a usage error for an invalid combination of flags.
func (f *retireFlags) validate() error {
	hasOldBackup := f.oldBackup != ""
	comparisonChosen := hasOldBackup != f.noCompare // exactly one of --before and --no-compare
	switch {
	case !f.enabled:
		return cli.UsageErrorf("--retire is required; for a plain reshare, run nodectl cluster change --reshare")
	case f.newBackup == "" || !comparisonChosen:
		return cli.UsageErrorf("--retire requires --backup FILE for a new backup, and --before FILE " +
			"with the backup from before the rekey. If that backup is lost, pass --no-compare instead of --before")
	}
	return nil
}

// run retires the former DKEK in the reshare that q describes.
func (f *retireFlags) run(a *cli.App, c *cobra.Command, flags ceremonycmd.CeremonyFlags, q api.ReshareRequest) error {
	if err := flags.Validate(); err != nil {
		return err
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		if err := f.checkEscrow(ctx, s); err != nil {
			return err
		}
		state, err := runOrStep(ctx, s, flags, operator.Retire{
			Before: f.oldBackup, After: f.newBackup, WithoutComparison: f.noCompare,
			Holders: q.Holders, Threshold: q.Threshold, Terms: q.CeremonyTerms,
			Again: true, // reshare even if the DKEK is already retired, for a holder that missed the retirement
		})
		if err != nil {
			return err
		}
		// Advise which files in the working directory to destroy. The advice is optional, so an error is ignored.
		if status, err := s.DKEKStatus(ctx); err == nil && state.Done {
			cluster, _ := s.ClusterStatus(ctx)
			for _, text := range escrowfile.RetirementAdvice(".", status, cluster.Offsite) {
				a.Infof("warning: %s", text)
			}
		}
		return a.PrintResult(state.Ceremonies[0], func(w io.Writer) { cli.Row(w, state.Ceremonies[0].ID) })
	})
}

// checkEscrow verifies the caller's new escrow file, which is in the working directory unless --escrow is set.
func (f *retireFlags) checkEscrow(ctx context.Context, s *cli.Session) error {
	a, dir := s.App, cmp.Or(f.escrowPath, ".")
	if !userfile.IsDir(dir) {
		dir = filepath.Dir(dir)
	}
	var loadKeys func(context.Context) ([]*age.X25519Identity, error)
	if path := cmp.Or(f.escrowKeyPath, a.EscrowKeyPath()); path != "" {
		loadKeys = func(ctx context.Context) ([]*age.X25519Identity, error) { return a.ReadIdentities(ctx, path) }
	}
	return a.CheckEscrowBeforeRetirement(ctx, s.Client, dir, "--escrow", loadKeys)
}
