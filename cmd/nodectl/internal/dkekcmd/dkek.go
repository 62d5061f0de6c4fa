// Package dkekcmd implements "nodectl dkek", the commands that manage the DKEK (device key encryption key) and its
// shares. Start with [Command].
//
// Most subcommands open a ceremony, an operation that runs once enough operators have approved it. Shares move into
// or out of the cluster in two steps: an operator or a plan opens the ceremony, and after its approval someone enters
// or writes the files on each node involved, over the node's Unix socket. Passwords and private age keys stay in the
// nodectl process.
package dkekcmd

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Command returns the "nodectl dkek" command.
func Command(a *cli.App) *cobra.Command {
	return cli.GroupCommand("dkek", "the DKEK (device key encryption key), which wraps every key, and its shares",
		dkekEnter(a), dkekStatus(a), dkekDrill(a), dkekExport(a), dkekEscrow(a), dkekCheck(a))
}

func dkekDrill(a *cli.App) *cobra.Command {
	var request api.DrillRequest
	var ceremonyFlags approvecmd.CeremonyFlags
	c := &cobra.Command{
		Use: "drill", Short: "verify the shares and a sample of wrapped keys on a scratch device",
		Long: `Opens the ceremony that provisions a scratch device as if it replaced a broken one,
restores a sample of the keys, verifies each, and wipes the device. Run it to confirm
that a failed device could be replaced.`,
		Example: `  nodectl dkek drill --sample 100 --reason "monthly"`,
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			request.CeremonyTerms = ceremonyFlags.Terms()
			return approvecmd.RunCeremony(a, c, ceremonyFlags, (*operator.Operator).Drill, request)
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
