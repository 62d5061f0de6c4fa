package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"io"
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
		Use: "init --operator FILE.pub", Short: "make a cluster of one node, over that node's socket",
		Long: `Makes a new cluster of the node whose socket --addr names, with its first
operators. Writes the cluster file, which holds addresses, the node's fingerprint
and the operator set, but no secret. Operators and clients need a copy of it.

This is one step of a set-up by hand. nodectl cluster setup does all steps in one plan,
with dual control, an escrow and a backup.`,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster init --operator alice.pem.pub
  nodectl --addr unix:/run/keycustodian/socket cluster init --operator alice.pem.pub ` +
			`--operator bob.pem.pub --operator carol.pem.pub --approvals 2`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(operators) == 0 {
				return cli.UsageErrorf("cluster init wants --operator FILE.pub: somebody must approve")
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
				return cli.WithHint("name another file with --out, or move it away",
					fmt.Errorf("%s is there already: it belongs to a cluster", out))
			}
			if dualControl && request.Approvals == 1 {
				a.Infof("warning: " + describe.SingleApprovalWarning)
			}
			return initCluster(ctx, a, request, out)
		},
	}
	c.Flags().StringArrayVar(&operators, "operator", nil, "`FILE.pub` of an operator; repeatable")
	c.Flags().IntVar(&approvals, "approvals", 1, "how `MANY` operators must approve a ceremony")
	c.Flags().BoolVar(&dualControl, "dual-control", false,
		"require as many approvals to grant access or destroy data: see operator policy")
	c.Flags().StringVar(&name, "name", "keycustodian", "`NAME` of the cluster")
	c.Flags().StringVar(&out, "out", "", "`FILE` of the cluster file; by default the one of --cluster")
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
		return cli.WithHint("do not use this cluster", fmt.Errorf("the node pinned other operators than were given"))
	}
	wire := trust.OperatorSetToWire(set)
	file := &client.ClusterFile{Format: client.ClusterFormat, Cluster: response.Cluster, Operators: &wire}
	if err := file.Write(out); err != nil {
		return err
	}

	if response.Before { // the node was already a member before this request
		a.Infof("the node was in cluster %s (%s) already, and nothing was changed there; wrote %s: "+
			"give operators and clients a copy",
			response.Cluster.ID, response.Cluster.Name, out)
	} else {
		a.Infof("made cluster %s (%s); wrote %s: give operators and clients a copy",
			response.Cluster.ID, response.Cluster.Name, out)
	}
	if len(response.Cluster.Members) <= 1 || !response.Before {
		a.Infof("next: nodectl cluster token, and on each other node nodectl cluster join; then nodectl dkek create")
		a.Infof(hints.OrImportDKEK)
	}
	response.Before = false // a repeated command prints the same result, also as JSON
	return a.PrintResult(response, func(w io.Writer) { cli.Row(w, response.Cluster.ID) })
}
