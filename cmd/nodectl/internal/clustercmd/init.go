package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// firstOperatorSetNumber is the sequence number of a new cluster's operator set, which consists of the operators'
// keys and the number of approvals required.
const firstOperatorSetNumber = 1

func clusterInit(a *cli.App) *cobra.Command {
	var operators []string
	var approvals int
	var dualControl bool
	var name, out string
	c := &cobra.Command{
		Use: "init --operator FILE.pub", Short: "create a single-node cluster, over that node's socket",
		Long: `Creates a cluster on the node whose socket you specify with --addr, and registers
the first operators. It writes the cluster file, which contains addresses, the node's
fingerprint and the list of operators, but no secrets. Operators and clients need a copy.

This is one step of a manual set-up. nodectl cluster setup performs all the steps in one
plan, including dual control, an escrow and a backup. The manual steps are:

 1. Start every node, and run this command on the first. Send the cluster file to the
    operators over a tamper-proof channel, because nodectl trusts the nodes in it.
 2. For each other node, an operator runs nodectl cluster token, and root runs
    nodectl cluster join on that node. Each operator then runs nodectl cluster refresh,
    verifies the new member's key, and runs nodectl cluster accept.
 3. With hardware, enter the SO-PIN on each node. Then run nodectl dkek create, or
    nodectl dkek import to use an existing DKEK.
 4. Before you create keys, run nodectl dkek escrow, set backup-dir on the nodes, and
    turn on dual control with nodectl operator policy --dual-control.`,
		Example: `  nodectl cluster init --operator alice.pem.pub
  nodectl cluster init --operator alice.pem.pub ` +
			`--operator bob.pem.pub --operator carol.pem.pub --approvals 2`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(operators) == 0 {
				return cli.UsageErrorf("cluster init requires at least one --operator FILE.pub")
			}
			request := api.InitRequest{Name: name, Approvals: max(approvals, 1), DualControl: dualControl}
			if err := cli.CheckName(name); err != nil {
				return err
			}
			var err error
			if request.Operators, err = operatorcmd.ReadOperators(ctx, a, operators); err != nil {
				return err
			}
			// The cluster has no ID yet, so validate the set with the zero ID.
			set := trust.NewOperatorSet(dkek.ClusterID{}, firstOperatorSetNumber, request.Approvals, request.Operators)
			if err := set.Validate(); err != nil {
				return &cli.UsageError{Cause: err}
			}

			if out == "" {
				out = a.ClusterPath()
			}
			if _, err := os.Lstat(out); !errors.Is(err, fs.ErrNotExist) {
				return cli.WithHint("specify another file with --out, or move the existing file",
					fmt.Errorf("cluster file %s already exists", out))
			}
			if dualControl && request.Approvals == 1 {
				a.Infof("warning: " + describe.SingleApprovalWarning)
			}
			return initCluster(ctx, a, request, out)
		},
	}
	c.Flags().StringArrayVar(&operators, "operator", nil, "`FILE.pub` of an operator; repeatable")
	c.Flags().IntVar(&approvals, "approvals", 1, "`NUMBER` of operators who must approve a ceremony")
	c.Flags().BoolVar(&dualControl, "dual-control", false,
		"require --approvals operators to grant access or destroy data; see nodectl operator policy")
	c.Flags().StringVar(&name, "name", "keycustodian", "`NAME` of the cluster")
	c.Flags().StringVar(&out, "out", "", "write the cluster file to `FILE`; by default the path in --cluster")
	return c
}

// initCluster creates a cluster on the local node and writes the cluster file to the path out.
func initCluster(ctx context.Context, a *cli.App, request api.InitRequest, out string) error {
	if err := os.MkdirAll(filepath.Dir(out), 0o700); err != nil {
		return err
	}
	var response api.InitResponse
	if err := callSocket(ctx, a, api.ClusterInit, request, &response); err != nil {
		return err
	}

	id, err := trust.ParseClusterID(response.Cluster.ID)
	if err != nil {
		return err
	}

	// Pin the operators from the command line instead of trusting those that the node returned.
	set := trust.NewOperatorSet(id, firstOperatorSetNumber, request.Approvals, request.Operators)
	if digest := set.Digest().String(); digest != response.Operators.Digest {
		return cli.WithHint("do not use this cluster: the node may be faulty or compromised",
			fmt.Errorf("the node registered a different set of operators from the one you specified"))
	}
	wire := trust.OperatorSetToWire(set)
	file := &client.ClusterFile{Format: client.ClusterFormat, Cluster: response.Cluster, Operators: &wire}
	if err := file.Write(out); err != nil {
		return err
	}

	if response.Before { // the node was already a member before this request
		a.Infof("the node is already in cluster %s (%s), which was not changed; wrote %s: "+
			"give operators and clients a copy",
			response.Cluster.ID, response.Cluster.Name, out)
	} else {
		a.Infof("created cluster %s (%s); wrote %s: give operators and clients a copy",
			response.Cluster.ID, response.Cluster.Name, out)
	}
	if len(response.Cluster.Members) <= 1 || !response.Before {
		a.Infof("next: for each additional node, run nodectl cluster token, " +
			"and nodectl cluster join on that node; then run nodectl cluster accept and nodectl dkek create")
		a.Infof(hints.OrImportDKEK)
	}
	response.Before = false // a repeated command prints the same result, also as JSON
	return a.PrintID(response, response.Cluster.ID)
}
