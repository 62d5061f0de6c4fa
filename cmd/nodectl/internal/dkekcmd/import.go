package dkekcmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// dkekImport returns the command "nodectl dkek import". With --at, it opens the ceremony. With share files or escrow
// files, it enters their shares into the approved ceremony at the local node.
func dkekImport(a *cli.App) *cobra.Command {
	var request api.ImportDKEKRequest
	var entryNodes []string
	var passwords passwordFlags
	var escrows escrowFlags
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use:   "import (--at NODE=COUNT... | FILE.pbe... | --escrow FILE)",
		Short: "import an existing DKEK, from all its share files or from people's shares",
		Long: `Makes the DKEK of existing SmartCard-HSMs the cluster's DKEK, instead of dkek
create. It needs all the share files (.pbe) of that DKEK, and takes two steps:

With --at it opens the ceremony, as an operator, and says how many of the files will
be typed in at which node. Give the key check value (KCV) of the cards: nothing else
shows that a file is missing or belongs to another DKEK.

With FILES, run it on each of those nodes, over its socket, when operators have
approved. It asks for the password of each file, decrypts the file (up to half a
minute each), and gives the shares to the node, which splits them among all holders at
once. Then it waits for the end and shows the KCV. Somebody who controls a machine on
which all files are typed in can learn the DKEK: let several people type them, each on
a machine of their own.

Nobody has the password of a file that was made with sc-hsm-tool
--pwd-shares-threshold: each custodian has a part of it. Say with --password-parts
how many custodians it takes. The command asks each for the prime, the share ID and
the share value that sc-hsm-tool showed them. If these three lines are in files,
name the file of each custodian with --password-source.

With --escrow a person gives a share of an escrow (nodectl dkek escrow) instead of
a .pbe file. As many people take part as the escrow's threshold says, and --with
names all of them. Open the import for exactly as many files, with the --kcv of
the escrow. The age key stays in this process; the node gets only the decrypted
share.`,
		Example: `  nodectl dkek import --at node-1=2 --at node-2 --kcv 1AA7FB4A1C9B1F44 --reason "the cards of 2023"
  nodectl --addr unix:/run/keycustodian/socket dkek import share-1.pbe share-2.pbe
  nodectl --addr unix:/run/keycustodian/socket dkek import share.pbe --password-parts 2
  nodectl --addr unix:/run/keycustodian/socket dkek import --escrow alice.escrow --identity alice.key --with alice,bob`,
		RunE: func(c *cobra.Command, files []string) error {
			hasEscrowFiles, hasShareFiles := len(escrows.files) > 0, len(files) > 0
			opensCeremony := len(entryNodes) > 0
			for _, name := range []string{"kcv", "threshold"} {
				if (hasShareFiles || hasEscrowFiles) && c.Flags().Changed(name) {
					a.Infof("warning: --%s is ignored: it applies only when the import is opened with --at", name)
				}
			}
			switch {
			case hasEscrowFiles && (opensCeremony || hasShareFiles || passwords.anySet()):
				return cli.UsageErrorf("give --escrow alone: open the import with --at first, " +
					"and type in .pbe files in another run")
			case hasEscrowFiles:
				return enterEscrowFiles(a, c, fsm.CeremonyCreate, escrows)
			case escrows.anySet():
				return cli.UsageErrorf("--identity and --with belong to --escrow FILE")
			case !opensCeremony && !hasShareFiles:
				return cli.UsageErrorf("give --at NODE=COUNT to open the import, or the share files to type them in")
			case opensCeremony && hasShareFiles:
				return cli.UsageErrorf("open the import with --at first; " +
					"type in the share files on the nodes when it is approved")
			case hasShareFiles:
				return enterShareFiles(a, c, fsm.CeremonyCreate, files, passwords)
			case len(passwords.partCounts) > 0:
				return cli.UsageErrorf("--password-parts is for share files: name them")
			case passwords.anySet():
				a.Infof("warning: --password-source is ignored: it applies only to share files")
			}

			// There are no files to enter, so open the ceremony.
			request.CeremonyTerms = ceremonyFlags.Terms()
			_, err := dkek.ParseKCV(request.KCV)
			if request.KCV != "" && err != nil {
				return cli.UsageErrorf("--kcv: %v", err)
			}
			if request.At, err = cli.ParseAtFlag(entryNodes); err != nil {
				return err
			}
			if request.KCV == "" {
				a.Infof("note: without --kcv nothing shows that a share file is missing or belongs to another DKEK: " +
					"compare the KCV at the end")
			}
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).ImportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&entryNodes, "at", nil,
		"`NODE=COUNT`: a node at which share files are typed in, and how many (1); repeatable")
	c.Flags().StringVar(&request.KCV, "kcv", "",
		"the check value that the DKEK must have, 16 `HEX` digits, "+
			"as nodectl device info --pin-source shows it of a card")
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"how `MANY` holders are needed to reconstruct the DKEK; 0 is the majority")
	passwords.register(c)
	escrows.register(c)
	ceremonyFlags.Register(c)
	return c
}

// enterShareFiles decrypts share files, passes the shares to the local node, and waits for the open ceremony to
// complete. kind is fsm.CeremonyCreate for an import, or fsm.CeremonyReshare.
func enterShareFiles(
	a *cli.App, c *cobra.Command, kind fsm.CeremonyKind, files []string, passwords passwordFlags,
) error {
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
	return enterAndWait(a, c, func(ctx context.Context, op *operator.Operator) (api.Ceremony, error) {
		return op.EnterShares(ctx, kind, len(files), func(ctx context.Context) ([]*secret.Bytes, error) {
			return decryptShareFiles(ctx, a, files, contents, sources)
		})
	})
}

// enterAndWait calls enter to pass shares to the local node, waits for the ceremony to complete, and prints the
// DKEK's key check value (KCV).
func enterAndWait(
	a *cli.App, c *cobra.Command, enter func(context.Context, *operator.Operator) (api.Ceremony, error),
) error {
	return withSocketSession(a, c, func(ctx context.Context, s *cli.Session) error {
		op := s.Operator()
		ceremony, err := enter(ctx, op)
		if err != nil {
			return err
		}
		if _, err = op.WaitFor(ctx, ceremony, api.CeremonyDone); err != nil {
			return err
		}
		var d api.DKEK
		if err := s.Call(ctx, api.DKEKStatus, nil, &d); err != nil {
			return err
		}
		return a.PrintResult(d, func(w io.Writer) { cli.Row(w, "KCV", d.KCV) })
	})
}
