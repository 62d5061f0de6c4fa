package backupcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/plancmd"
	"github.com/keycustodian/keycustodian/fsm"
)

// rehearsalFlags name a person's escrow file and its key.
type rehearsalFlags struct{ escrow, identity string }

func (f *rehearsalFlags) add(c *cobra.Command) {
	c.Flags().StringVar(&f.escrow, "escrow", "", "rehearse a rebuild with your escrow `FILE`")
	c.Flags().StringVar(&f.identity, "identity", "",
		"`KEYFILE` with your age key; by default NAME.key beside your NAME.pem")
}

// rehearse returns nil if no flag was given.
func (f *rehearsalFlags) rehearse(ctx context.Context, a *cli.App, backup string) (shown []plancmd.Line, _ error) {
	identity := cmp.Or(f.identity, a.EscrowKeyPath())
	if *f == (rehearsalFlags{}) {
		return nil, nil
	} else if f.escrow == "" || identity == "" {
		return nil, cli.Usage("give your escrow file with --escrow, and its age key with --identity")
	}
	file, err := a.ReadEscrow(ctx, f.escrow, identity)
	if err != nil {
		return nil, err
	}
	lines, err := (&cli.Session{App: a}).Operator().RehearseRebuild(ctx, backup, file)
	for _, l := range lines {
		shown = append(shown, plancmd.Line{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	return shown, err
}

// neededToRebuild names the newest escrow that a backup records of the DKEK of its keys; "" if it has no DKEK.
func neededToRebuild(view *fsm.View, shown backupShown) string {
	kcv := shown.KCV
	if kcv == "" {
		return ""
	} else if shown.NeedsFormer {
		kcv = shown.FormerKCV
	}
	files := "an escrow or all share files of the DKEK " + kcv + " (the backup may have forgotten an older escrow)"
	for c := range view.CeremoniesExceptKeyUses() {
		o, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || o.Escrow == nil || c.Outcome != fsm.OutcomeSuccess || o.Source.KCV.String() != kcv {
			continue
		}
		var names []string
		for _, p := range o.Escrow.People {
			names = append(names, p.Name)
		}
		slices.Sort(names)
		files = fmt.Sprintf("the escrow files of any %d of %s", o.Escrow.Plan.Threshold, strings.Join(names, ", "))
	}
	return "if all machines are lost: " + files + ", for nodectl cluster setup --from"
}
