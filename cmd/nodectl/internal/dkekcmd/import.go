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
	ceremonyFlags := ceremonycmd.CeremonyFlags{NeedsFiles: true}
	c := &cobra.Command{
		Use:   "import (--at NODE=COUNT... --kcv HEX | FILE.pbe... | --escrow FILE)",
		Short: "import an existing DKEK from its share files or from escrow files",
		Long: `Imports the DKEK of existing SmartCard-HSMs into the cluster. Use it instead of dkek
create. It requires all share files (.pbe) of that DKEK, and takes two steps.

First, as an operator, open the ceremony with --at, which specifies how many files will
be entered on each node. Pass the cards' key check value (KCV) with --kcv, by which the
nodes detect that a file is missing or belongs to a different DKEK.

Once the ceremony is approved, run the command with the files on each of those nodes,
through its Unix socket. It prompts for each password, decrypts the files (up to 30
seconds each), waits for the ceremony to complete, and prints the KCV. The node
immediately splits the shares among all holders. Anyone who controls a machine on which
all files are entered can learn the DKEK, so have several people enter them on separate
machines.

If a file was created with sc-hsm-tool --pwd-shares-threshold, its password is split
among custodians. Specify the required number of custodians with --password-parts. The
command prompts each of them for the prime, share ID and share value that sc-hsm-tool
printed. To read these three lines from files, pass each custodian's file with
--password-source.

Use --escrow to enter an escrow file (nodectl dkek escrow) instead of a .pbe file. The
number of people must equal the escrow's threshold, and --with must list them all. Open
the import for exactly that number of files, with the --kcv of the escrow. The escrow
key never leaves this process, and the node receives only the decrypted share.`,
		Example: `  nodectl dkek import --at node-1=2 --at node-2 --kcv 1AA7FB4A1C9B1F44 --reason "cards of 2023" --wait
  nodectl dkek import share-1.pbe share-2.pbe
  nodectl dkek import share.pbe --password-parts 2
  nodectl dkek import --escrow . --identity alice.key --with alice,bob`,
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
				return cli.UsageErrorf("--escrow cannot be combined with --at, .pbe files or password flags: " +
					"open the import with --at first. After approval, " +
					"enter escrow files and .pbe files in separate commands")
			case hasEscrowFiles:
				return enterEscrowFiles(a, c, fsm.CeremonyCreate, escrows)
			case escrows.anySet():
				return cli.UsageErrorf("--identity and --with require --escrow FILE")
			case !opensCeremony && !hasShareFiles:
				return cli.UsageErrorf("specify --at NODE=COUNT to open the import, " +
					"or the share files to enter into an approved import")
			case opensCeremony && hasShareFiles:
				return cli.UsageErrorf("share files cannot be combined with --at: " +
					"open the import with --at first, and enter the files on the nodes once it is approved")
			case hasShareFiles:
				return enterShareFiles(a, c, fsm.CeremonyCreate, files, passwords)
			case len(passwords.partCounts) > 0:
				return cli.UsageErrorf("--password-parts requires share files as arguments")
			case passwords.anySet():
				a.Infof("warning: --password-source is ignored: it applies only to share files")
			}

			// There are no files to enter, so open the ceremony.
			request.CeremonyTerms = ceremonyFlags.Terms()
			var err error
			if request.At, err = cli.ParseAtFlag(entryNodes); err != nil {
				return err
			}
			if request.KCV == "" {
				return cli.UsageErrorf("--at requires --kcv, without which a missing or wrong share file cannot be " +
					"detected. nodectl device info shows the key check value of a card, nodectl dkek check that of " +
					"an escrow file, and nodectl cluster backup inspect that of a backup")
			}
			if _, err := dkek.ParseKCV(request.KCV); err != nil {
				return cli.UsageErrorf("--kcv: %v", err)
			}
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).ImportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&entryNodes, "at", nil,
		"`NODE=COUNT`: a node on which share files will be entered, and how many (by default 1); repeatable")
	c.Flags().StringVar(&request.KCV, "kcv", "",
		"expected key check value of the DKEK, as 16 `HEX` digits; "+
			"nodectl device info --pin-source shows it for a card")
	cli.RejectEmpty(c, "kcv")
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"`NUMBER` of holders required to reconstruct the DKEK; 0 means a majority")
	passwords.register(c)
	escrows.register(c)
	ceremonyFlags.Register(c)
	cli.AddNotLostFlag(c, &ceremonyFlags.NotLost)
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
	return enterAndWait(a, c, kind, func(ctx context.Context, op *operator.Operator) (api.Ceremony, error) {
		return op.EnterShares(ctx, kind, len(files), func(ctx context.Context) ([]*secret.Bytes, error) {
			return decryptShareFiles(ctx, a, files, contents, sources)
		})
	})
}

// enterAndWait calls enter to pass shares to the local node, waits for the ceremony to complete, and prints the
// DKEK's key check value (KCV).
func enterAndWait(
	a *cli.App, c *cobra.Command, kind fsm.CeremonyKind,
	enter func(context.Context, *operator.Operator) (api.Ceremony, error),
) error {
	return withSocketSession(a, c, kind, func(ctx context.Context, s *cli.Session) error {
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
