package clustercmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterJoin(a *cli.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use: "join --token-file FILE", Short: "make a node join a cluster, over that node's socket",
		Long: `Makes the node whose socket --addr names join a cluster with a token. A token is a
secret until it is used, and other users of the machine can see arguments: prefer
--token-file (- is stdin).

nodectl cluster change --add needs no join token, and also gives the node keys and a share.

It prints the fingerprint of the node's key. Give that to the operators, who compare
it before they run nodectl cluster accept.`,
		Example: `  nodectl cluster token --wait > token
  nodectl --addr unix:/run/keycustodian/socket cluster join --token-file token`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if (file == "") == (len(args) == 0) { // exactly one source of the token is required
				return cli.UsageErrorf("cluster join wants a token: --token-file FILE, or the token itself")
			}

			var text string
			if file != "" {
				content, err := a.ReadText(ctx, file, 4096, // the size limit, in bytes
					"that is no join token: give the file with what nodectl cluster token printed")
				if err != nil {
					return cli.SecretFileError("--token-file", err, secret.RedactKeyPath)
				}
				text = string(content)
			} else {
				text = args[0]
			}
			if _, err := api.ParseJoinToken(text); err != nil {
				if file != "" {
					err = fmt.Errorf("%s: %w", file, err)
				}
				return cli.WithHint("copy it whole, or make another with nodectl cluster token", err)
			}

			var joined api.JoinResponse
			if err := callSocket(ctx, a, api.ClusterJoin, api.JoinRequest{Token: text}, &joined); err != nil {
				for _, code := range []api.Code{api.CodeNotFound, api.CodeNotAllowed, api.CodeExpired} {
					err = hints.WrapIfCode(code, "a token works once, and until it expires: "+
						"ask an operator for another, nodectl cluster token", err)
				}
				return err
			}

			status := printNodeKey(ctx, a)
			if wasMember := joined.Before; wasMember {
				a.Infof("node %s was a member of cluster %s already, and used no token", joined.Node, joined.Cluster.ID)
				return a.PrintResult(joined, func(w io.Writer) { cli.Row(w, joined.Node) })
			}
			next := "nodectl dkek create; if there is a DKEK already, " +
				"nodectl dkek reshare gives the node a share, and nodectl device replace fills its device"
			if slices.Contains(status.Topics, api.TopicRebuild) { // the status warns of an unfinished rebuild
				next = hints.FinishRebuild
			} else if status.DKEK.KCV == "" { // no DKEK is known
				next += "; " + hints.OrImportDKEK
			}
			a.Infof("node %s joined cluster %s. next: %s", joined.Node, joined.Cluster.ID, next)
			a.Infof("if the cluster has keys, make a backup now (nodectl cluster backup): " +
				"this node cannot restore earlier ones")
			return a.PrintResult(joined, func(w io.Writer) { cli.Row(w, joined.Node) })
		},
	}
	c.Flags().StringVar(&file, "token-file", "", "`FILE` with the token; - is stdin")
	return c
}

// printNodeKey prints the fingerprint of the local node's key, for the operators to compare. It uses the node's own
// identity instead of the member list, which came from another node. It returns the node's status, which is empty if
// the request failed.
func printNodeKey(ctx context.Context, a *cli.App) (status api.Status) {
	if err := callSocket(ctx, a, api.ClusterStatus, nil, &status); err != nil {
		a.Infof("note: the node did not tell its key: %s; nodectl cluster status -o wide shows it",
			api.Plain(err.Error()))
		return status
	}
	a.Infof("this is %s: each operator compares that key before nodectl cluster accept",
		describe.Member(api.Endpoint{Name: status.Node.Name, Fingerprint: status.Node.Fingerprint}))
	return status
}
