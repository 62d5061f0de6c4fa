package dkekcmd

import (
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

const enterHelp = `Enters escrow files or share files at this node, through its Unix socket. Run it when
nodectl cluster setup or cluster change requests the files: their output names each node
and its command. Pass all files for one node together. The command waits until the other
nodes have their files too, and prints the DKEK's key check value (KCV).

With --identity, FILE is an escrow file (nodectl dkek escrow), or a directory from which to
select it. --with must list everyone who enters a file on any node. The escrow key never
leaves this process.

Otherwise FILE is a share file (.pbe) from sc-hsm-tool or nodectl dkek export. The command
prompts for each password, and takes up to 30 seconds to decrypt each file. If sc-hsm-tool
split the password among custodians, specify the required number with --password-parts.
Each of them is prompted for the prime, share ID and share value that sc-hsm-tool printed.
To read these three lines from files, pass each custodian's file with --password-source.

Anyone who controls a machine on which all files are entered can learn the DKEK, so have
several people enter them on separate machines.`

// An enterFunc passes shares to the local node, for the approved ceremony of the given kind.
type enterFunc func(context.Context, *operator.Operator, fsm.CeremonyKind) (api.Ceremony, error)

// dkekEnter returns the command "nodectl dkek enter". The flags select the format of the files, so it is never guessed.
func dkekEnter(a *cli.App) *cobra.Command {
	var identities, participants []string
	var passwords passwordFlags
	c := &cobra.Command{
		Use: "enter FILE...", Short: "enter escrow files or share files at a node that waits for them",
		Long: enterHelp, Args: cobra.MinimumNArgs(1),
		Example: `  nodectl dkek enter . --identity alice.key --with alice,bob
  nodectl dkek enter share-1.pbe share-2.pbe
  nodectl dkek enter share.pbe --password-parts 2`,
		RunE: func(c *cobra.Command, files []string) error {
			switch {
			case len(identities)+len(participants) == 0:
				return enterShareFiles(a, c, files, passwords)
			case passwords.anySet():
				return usage.Errorf("--password-source and --password-parts are for share files, " +
					"and cannot be combined with --identity or --with, which are for escrow files")
			}
			return enterEscrowFiles(a, c, files, identities, participants)
		},
	}
	c.Flags().StringArrayVar(&identities, "identity", nil,
		"`KEYFILE` with the escrow key for each escrow file, in the same order")
	c.Flags().StringSliceVar(&participants, "with", nil,
		"`NAMES` of everyone who enters an escrow file on any node; their number must equal the escrow's threshold")
	passwords.register(c)
	cli.AddWaitFlags(c, new(bool), new(bool), "wait for missing approvals (the default)")
	return c
}

// enterShareFiles decrypts share files, and enters their shares at the local node.
func enterShareFiles(a *cli.App, c *cobra.Command, files []string, passwords passwordFlags) error {
	sources, err := passwords.sourcesPerFile(len(files))
	if err != nil {
		return err
	}
	ctx, cancel := a.Context(c)
	defer cancel()
	contents, err := readShareFiles(ctx, files)
	if err != nil {
		return err
	}
	enter := func(ctx context.Context, op *operator.Operator, kind fsm.CeremonyKind) (api.Ceremony, error) {
		return op.EnterShares(ctx, kind, len(files), func(ctx context.Context) ([]*secret.Bytes, error) {
			return decryptShareFiles(ctx, a, files, contents, sources)
		})
	}
	return enterAndWait(a, c, enter)
}

// enterEscrowFiles enters the shares in people's escrow files at the local node. identities has the key file for each
// of paths. participants names all contributors, including those at other nodes.
func enterEscrowFiles(a *cli.App, c *cobra.Command, paths, identities, participants []string) error {
	switch {
	case len(identities) != len(paths):
		return usage.Errorf("each escrow file requires its own escrow key: got %d --identity for %d FILE",
			len(identities), len(paths))
	case len(participants) == 0:
		return usage.Errorf("--with must list everyone who enters an escrow file; " +
			"nodectl dkek check shows their names")
	}
	enter := func(ctx context.Context, op *operator.Operator, kind fsm.CeremonyKind) (_ api.Ceremony, err error) {
		files := make([]operator.EscrowFile, len(paths))
		for i, path := range paths {
			if files[i], err = a.ReadEscrow(ctx, path, identities[i]); err != nil {
				return api.Ceremony{}, err
			}
		}
		return op.EnterEscrowFiles(ctx, kind, participants, files...)
	}
	return enterAndWait(a, c, enter)
}

// enterAndWait calls enter for the ceremony that waits for files, waits for that ceremony to complete, and prints the
// DKEK's key check value (KCV).
func enterAndWait(a *cli.App, c *cobra.Command, enter enterFunc) error {
	kinds := []fsm.CeremonyKind{fsm.CeremonyCreate, fsm.CeremonyReshare}
	return withSocketSession(a, c, kinds, func(ctx context.Context, s *cli.Session) error {
		_, request, err := findFileCeremony(ctx, s, kinds)
		if err != nil {
			return err
		}
		if request == nil {
			return cli.WithHint("wait until nodectl cluster setup or cluster change requests the files; "+
				"nodectl dkek status shows whether they were already entered",
				errors.New("no ceremony is waiting for escrow or share files"))
		}
		op := s.Operator()
		ceremony, err := enter(ctx, op, request.Kind)
		if err != nil {
			return err
		}
		if _, err = op.WaitFor(ctx, ceremony, api.CeremonyDone); err != nil {
			return err
		}
		d, err := s.DKEKStatus(ctx)
		if err != nil {
			return err
		}
		return a.PrintResult(d, func(w io.Writer) { cli.Row(w, "KCV", d.KCV) })
	})
}
