package approvecmd

import (
	"context"
	"errors"

	"filippo.io/age"
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/operator"
)

// SourceFlags holds the flags that specify the files from which a plan reconstructs the DKEK (device key encryption
// key) when the nodes do not have enough shares. People enter these files at the nodes while the plan runs.
//
// There are two kinds of file. An escrow file contains one person's share, encrypted to that person's age key, and
// records the DKEK's key check value. Without --escrow, the plan uses share files, whose check value --kcv specifies.
type SourceFlags struct {
	escrowPath, kcv      string
	people, filesPerNode []string
}

// Register adds the flags to a command.
func (f *SourceFlags) Register(c *cobra.Command) {
	c.Flags().StringVar(&f.escrowPath, "escrow", "",
		"recover the DKEK from the escrow; specify your escrow `FILE`, or a directory to select it from")
	c.Flags().StringSliceVar(&f.people, "with", nil,
		"`NAMES` of the people who will enter their escrow files; by default operators are chosen first")
	c.Flags().StringArrayVar(&f.filesPerNode, "at", nil,
		"`NODE=COUNT`: the node on which escrow or share files will be entered, and how many (default 1); repeatable")
	c.Flags().StringVar(&f.kcv, "kcv", "", "expected key check value of the DKEK in the share files, 16 `HEX` digits")
	cli.RejectEmpty(c, "kcv")
}

// Read returns the DKEK source that the flags describe, or nil if none of them is set. It validates the escrow file,
// and also the share in it if the caller has the matching age key. If --escrow names a directory, Read returns the path
// without selecting a file, because the right file depends on the backup or the cluster.
func (f *SourceFlags) Read(ctx context.Context, a *cli.App, flags *PlanFlags) (_ *operator.DKEKSource, err error) {
	if flags.Options.SendShare {
		if err := flags.checkShareFiles(a, "--escrow", f.escrowPath); err != nil {
			return nil, err
		}
	}
	noFlagSet := f.escrowPath == "" && f.kcv == "" && len(f.people) == 0 && len(f.filesPerNode) == 0
	if noFlagSet {
		return nil, nil
	}
	source := &operator.DKEKSource{With: f.people, EscrowPath: f.escrowPath}
	if f.kcv != "" {
		kcv, err := dkek.ParseKCV(f.kcv)
		if err != nil {
			return nil, usage.Errorf("--kcv: %v", err)
		}
		source.KCV = kcv.String()
	}
	if source.At, err = cli.ParseAtFlag(f.filesPerNode); err != nil {
		return source, err
	}
	if f.escrowPath == "" || userfile.IsDir(f.escrowPath) {
		return source, nil
	}

	file, err := a.ReadEscrow(ctx, f.escrowPath, "") // no key path, because file.Identities is replaced below
	if err != nil {
		return nil, err
	}
	source.Escrow = file.Content
	file.Identities = flags.EscrowKeyLoader(a)
	if file.Identities == nil { // the caller has no age key
		file.Identities = func(context.Context) ([]*age.X25519Identity, error) { return nil, nil }
	}
	if _, err = file.Check(ctx); errors.Is(err, escrow.ErrWrongIdentity) {
		// Another person's file is enough to identify the escrow. With --send-share, however, this command must
		// decrypt the share and send it to a node.
		if flags.Options.SendShare {
			return nil, cli.WithHint("--send-share requires your own escrow file and escrow key (--identity)", err)
		}
		a.Infof("note: the share in %s was not checked, because its escrow key was not found: "+
			"if the file is yours, pass the key with --identity; otherwise its owner can run nodectl dkek check", f.escrowPath)
		return source, nil
	}
	return source, err
}
