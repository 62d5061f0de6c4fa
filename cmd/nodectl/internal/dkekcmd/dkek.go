// Package dkekcmd implements "nodectl dkek", the commands that manage the DKEK (device key encryption key) and its
// shares. Start with [Command].
//
// Most subcommands open a ceremony, an operation that runs once enough operators have approved it. The commands that
// move shares into or out of the cluster have two steps: an operator opens the ceremony, and after its approval
// someone runs the command again on each node involved, over the node's Unix socket. Passwords and private age keys
// stay in the nodectl process.
package dkekcmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Command returns the "nodectl dkek" command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("dkek", "the DKEK (device key encryption key), which wraps every key, and its shares",
		dkekCreate(a), dkekImport(a), dkekStatus(a), dkekReshare(a), dkekRekey(a), dkekDrill(a), dkekExport(a),
		dkekEscrow(a), dkekCheck(a))
}

func dkekCreate(a *cli.App) *cobra.Command {
	var request api.CreateDKEKRequest
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "create", Short: "generate and split the DKEK, and provision every device",
		Long: `Opens the ceremony that generates the DKEK, splits it among all members and loads it
into every member's device. The command signs your approval, and waits for the ceremony
to complete. Each contributing node generates only a part of the DKEK, and the DKEK is
never printed. A software device holds it in the memory of its host. Run this command
once for each cluster.

nodectl cluster setup includes this step.`,
		Example: `  nodectl dkek create --reason "initial setup"
  nodectl dkek create --threshold 3`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			request.CeremonyTerms = ceremonyFlags.Terms()
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).CreateDKEK, request)
		},
	}
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"`NUMBER` of holders required to reconstruct the DKEK; 0 means a majority")
	ceremonyFlags.Register(c)
	cli.AddNotLostFlag(c, &ceremonyFlags.NotLost)
	return c
}

// dkekReshare returns the command "nodectl dkek reshare". Its arguments select one of three actions: entering escrow
// files or share files into an approved reshare, retiring the former DKEK, or opening a reshare.
func dkekReshare(a *cli.App) *cobra.Command {
	var request api.ReshareRequest
	var holders, entryNodes []string
	var passwords passwordFlags
	var escrows escrowFlags
	var retire retireFlags
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use:   "reshare [--at NODE=COUNT... | FILE.pbe... | --escrow FILE]",
		Short: "distribute new shares of the same DKEK to all or selected members",
		Long: `Opens the ceremony that creates new shares of the same DKEK. Run it after a member has
joined or left, when somebody may have read a share, and on schedule. Old shares are
erased once the new ones are verified. The DKEK stays the same, so a reshare does not
help if a device was stolen. In that case, run nodectl cluster change --rekey.

The plans of nodectl cluster change and nodectl node replace include this step.

With --retire, the reshare is the last step of a rekey, and also erases the shares of
the former DKEK. Backups from before the keys were rewrapped can then no longer be
restored, including those of a program that embeds the nodes. The command first
compares the backup from before the rekey with a new one, and fails if a key is
missing. It also decrypts your new escrow file, which is in the current directory
unless you pass --escrow. See docs/tasks/rekey.md.

A reshare requires a threshold of holders with their shares. If too many are permanently
lost, the new shares can be created from a copy of the DKEK outside the cluster: all
files of an export (nodectl dkek export), all share files from which the DKEK was
imported, or people's escrow files (nodectl dkek escrow). This takes two steps.

First, as an operator, open the ceremony with --at, which specifies how many files will
be entered on each node. The approving operators are told that the shares come from
outside the cluster.

Once the ceremony is approved, run the command with the files on each of those nodes,
through its Unix socket. It prompts for each password, decrypts the files (up to 30
seconds each), and waits for the ceremony to complete. The node immediately splits the
shares among all holders. Anyone who controls a machine on which all files are entered
can learn the DKEK, so have several people enter them on separate machines. If a
password is split among custodians, see nodectl dkek import --help.

Use --escrow to enter an escrow file instead of a .pbe file. The number of people must
equal the escrow's threshold, and --with must list them all. Open the reshare for
exactly that number of files.

The shares must reconstruct the current DKEK: the result must have the same key check
value (KCV), and must restore a key. Otherwise the ceremony fails and changes nothing.
After a reshare from files, the cluster treats the DKEK as imported.`,
		Example: `  nodectl dkek reshare --reason "node-4 joined"
  nodectl dkek reshare --holder node-1 --holder node-2 --holder node-4
  nodectl dkek reshare --retire --before before.backup --backup after.backup
  nodectl dkek reshare --at node-1 --at node-2 --reason "the shares of b and c are lost"
  nodectl dkek reshare share-a.pbe
  nodectl dkek reshare --escrow . --identity alice.key --with alice,bob`,
		RunE: func(c *cobra.Command, files []string) error {
			retire.takeEscrowFlags(&escrows)
			hasEscrowFiles, hasShareFiles := len(escrows.files) > 0, len(files) > 0
			awaitsFiles := len(entryNodes) > 0
			if err := retire.validate(awaitsFiles || hasShareFiles || escrows.anySet()); err != nil {
				return err
			}

			// Entering files cannot be combined with the flags that open a ceremony.
			conflictsWithEscrow := len(entryNodes)+len(files)+len(holders)+request.Threshold > 0 || passwords.anySet()
			hasOpeningFlags := awaitsFiles || len(holders) > 0 || request.Threshold != 0
			switch {
			case hasEscrowFiles && conflictsWithEscrow:
				return cli.UsageErrorf("--escrow cannot be combined with --at, --holder, --threshold, .pbe files or " +
					"password flags: open the reshare with --at first. After approval, " +
					"enter escrow files and .pbe files in separate commands")
			case hasEscrowFiles:
				return enterEscrowFiles(a, c, fsm.CeremonyReshare, escrows)
			case escrows.anySet():
				return cli.UsageErrorf("--identity and --with require --escrow FILE")
			case hasShareFiles && hasOpeningFlags:
				return cli.UsageErrorf("share files cannot be combined with --at, --holder or --threshold: " +
					"open the reshare with --at first, and enter the files on the nodes once it is approved")
			case hasShareFiles:
				return enterShareFiles(a, c, fsm.CeremonyReshare, files, passwords)
			case passwords.anySet():
				return cli.UsageErrorf("--password-source and --password-parts require share files as arguments")
			}

			// There are no files to enter, so open a ceremony.
			request.CeremonyTerms = ceremonyFlags.Terms()
			request.Holders = holders
			if retire.enabled {
				return retire.run(a, c, ceremonyFlags, request)
			}
			var err error
			if request.At, err = cli.ParseAtFlag(entryNodes); err != nil {
				return err
			}
			ceremonyFlags.NeedsFiles = awaitsFiles
			ceremonyFlags.BeforeOpen = func(ctx context.Context, s *cli.Session) { warnOfAddedHolders(ctx, s, request) }
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).Reshare, request)
		},
	}
	c.Flags().StringArrayVar(&holders, "holder", nil, "`NODE` that receives a share; repeatable; default: all members")
	c.Flags().StringArrayVar(&entryNodes, "at", nil,
		"if too few shares remain, `NODE=COUNT`: a node on which share files will be entered, and how many "+
			"(by default 1); repeatable")
	passwords.register(c)
	c.Flags().IntVar(&request.Threshold, "threshold", 0,
		"`NUMBER` of holders required to reconstruct the DKEK; "+
			"0 means a majority, or the current number if it was raised")
	escrows.register(c)
	retire.register(a, c)
	ceremonyFlags.Register(c)
	cli.AddNotLostFlag(c, &ceremonyFlags.NotLost)
	return c
}

func dkekDrill(a *cli.App) *cobra.Command {
	var request api.DrillRequest
	var ceremonyFlags ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "drill", Short: "verify the shares and a sample of wrapped keys on a scratch device",
		Long: `Opens the ceremony that provisions a scratch device as if it replaced a broken one,
restores a sample of the keys, verifies each, and wipes the device. Run it to confirm
that a failed device could be replaced.`,
		Example: `  nodectl dkek drill --sample 100 --reason "monthly"`,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			request.CeremonyTerms = ceremonyFlags.Terms()
			return ceremonycmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).Drill, request)
		},
	}
	c.Flags().StringVar(&request.Node, "node", "",
		"`NODE` whose scratch device is used; by default the node that receives the request")
	c.Flags().IntVar(&request.Sample, "sample", 10, "`NUMBER` of wrapped keys to verify")
	c.Flags().BoolVar(&request.InForce, "in-force", false,
		"test the current shares, even if newer ones await verification")
	ceremonyFlags.Register(c)
	cli.AddNotLostFlag(c, &ceremonyFlags.NotLost)
	return c
}

func dkekStatus(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "show who holds the DKEK shares, and whether the shares are verified", Args: cobra.NoArgs,
		Example: `  nodectl dkek status`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var d api.DKEK
			if err := a.Call(ctx, api.DKEKStatus, nil, &d); err != nil {
				return err
			}
			return a.PrintResult(d, func(w io.Writer) { PrintDKEK(w, d) })
		},
	}
}

// PrintDKEK prints the status of the DKEK, its holders, its escrows and any rekey as table rows.
func PrintDKEK(w io.Writer, d api.DKEK) {
	cli.Row(w, "DKEK", d.State)
	if d.State == "none" || d.State == "unknown" {
		return
	}
	cli.Row(w, "KCV", d.KCV)
	cli.Row(w, "origin", d.Origin)
	cli.Row(w, "epoch", d.Epoch)
	cli.Row(w, "proven", cli.YesNo(d.Proven))
	if d.Unproven != 0 {
		cli.Row(w, "unproven", fmt.Sprintf("epoch %d: run a drill", d.Unproven))
	}
	cli.Row(w, "threshold", fmt.Sprintf("%d of %s", d.Threshold, words.Count(len(d.Holders), "holder")))
	for _, h := range d.Holders {
		health := "no report"
		if h.Share != nil {
			health = fmt.Sprintf("share of epoch %d ", h.Share.Epoch)
			if h.Share.OK {
				health += "good"
			} else {
				health += "BAD: " + h.Share.Text
			}
		}
		reach := "reachable"
		if !h.Reachable {
			reach = "NOT REACHABLE"
		}
		cli.Row(w, "  "+h.Name, reach+", "+health)
	}
	if d.ReshareDue != "" {
		cli.Row(w, "reshare due", d.ReshareDue)
	}
	escrow := "none known"
	if e := d.Escrow; e != nil {
		escrow = safety.DescribeHolders(e.Threshold, e.People) + ", made " + words.Time(e.At)
	}
	cli.Row(w, "escrow", escrow)
	// List the other sets of files, outside the cluster, from which a DKEK can be reconstructed.
	for _, files := range d.Files {
		if d.Escrow == nil || files.Ceremony != d.Escrow.Ceremony {
			cli.Row(w, "  also valid", safety.DescribeFiles(files, d.KCV)+", made "+words.Time(files.At))
		}
	}
	showRekey(w, d.Rekey)
}
