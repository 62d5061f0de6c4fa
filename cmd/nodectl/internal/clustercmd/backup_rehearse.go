package clustercmd

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// rehearsalFlags holds the paths of a person's escrow file and age key.
//
// An escrow divides the DKEK among people, so that they can restore the cluster if all its machines are lost. Each
// person's escrow file holds one share, encrypted to that person's key for the age encryption tool.
type rehearsalFlags struct{ escrow, identity string }

func (f *rehearsalFlags) register(c *cobra.Command) {
	c.Flags().StringVar(&f.escrow, "escrow", "", "rehearse a restore with your escrow `FILE`, or its directory")
	cli.RejectEmpty(c, "escrow")
	c.Flags().StringVar(&f.identity, "identity", "",
		"`KEYFILE` containing your escrow key; default: NAME.key next to your NAME.pem, or in the current directory")
}

// rehearse checks offline that the person's escrow file is suitable for restoring the cluster from a backup, and
// returns the lines of the report. It returns nil if neither flag is set.
func (f *rehearsalFlags) rehearse(
	ctx context.Context, a *cli.App, backupPath string, b *fsm.BackupSummary, clusterFile *client.ClusterFile,
) (shown []approvecmd.PlanLine, _ error) {
	identity := cmp.Or(f.identity, a.EscrowKeyPath())
	if f.escrow == "" && f.identity == "" {
		return nil, nil
	}
	if f.escrow == "" || identity == "" {
		return nil, usage.Errorf(
			"rehearsing a restore requires both your escrow file (--escrow) and your escrow key (--identity)")
	}
	file, err := a.PickEscrow(ctx, f.escrow, identity, escrowfile.PreferencesForBackup(b), filepath.Dir(backupPath))
	if err != nil {
		return nil, err
	}
	// The rehearsal is offline, so a session without a connection is enough.
	lines, err := (&cli.Session{App: a, File: clusterFile}).Operator().RehearseRestore(ctx, backupPath, file)
	for _, l := range lines {
		shown = append(shown, approvecmd.PlanLine{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	return shown, err
}

// warnIfRebuilt prints a warning if the user's cluster files show that the cluster of b was rebuilt.
func warnIfRebuilt(a *cli.App, path string, b *fsm.BackupSummary) {
	if successor := a.SuccessorClusterID(b.Cluster.String()); successor != "" {
		a.Infof("warning: %s is outdated: your cluster files show that its cluster was rebuilt as %s; "+
			"use a backup of the rebuilt cluster if there is one", path, successor)
	}
}

// describeRequiredFiles describes the files that are needed to restore a cluster from a backup. It names the newest
// escrow of the required DKEK, if the backup records one. It returns "" if the backup has no DKEK.
func describeRequiredFiles(view *fsm.View, shown backupOutput) string {
	kcv := shown.KCV
	if kcv == "" {
		return ""
	} else if shown.NeedsFormer { // the keys have not yet been rewrapped after a rekey
		kcv = shown.FormerKCV
	}
	files := "an escrow or all share files of the DKEK " + kcv + " (the backup may have forgotten an older escrow)"
	for ceremony := range view.CeremoniesExceptKeyUses() { // the last match is the newest
		request, err := fsm.ParseCeremonyRequest(ceremony.Open)
		createdEscrow := err == nil && request.Escrow != nil && ceremony.Outcome == fsm.OutcomeSuccess
		if !createdEscrow || request.Source.KCV.String() != kcv {
			continue
		}
		var names []string
		for _, p := range request.Escrow.People {
			names = append(names, p.Name)
		}
		slices.Sort(names)
		files = "the escrow files of " + safety.DescribeHolders(request.Escrow.Plan.Threshold, names)
	}
	return "if all machines are lost: " + files
}
