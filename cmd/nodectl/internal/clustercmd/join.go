package clustercmd

import (
	"context"
	"fmt"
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
		Use: "join --token-file FILE", Short: "join a node to a cluster, over that node's socket",
		Long: `Joins a node to a cluster, using a join token. Specify the node's socket with --addr.
The token is secret until it is used, and other users of the machine can see command
arguments, so prefer --token-file (- is stdin).

The command prints the fingerprint of the node's key. Send it to the operators, who must
verify it before they run nodectl cluster accept.

Alternatively, nodectl cluster change --add adds a node without a join token, and also
provides it with the keys and a DKEK share.`,
		Example: `  nodectl cluster token > token
  nodectl cluster join --token-file token`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if (file == "") == (len(args) == 0) { // exactly one source of the token is required
				return cli.UsageErrorf("cluster join requires one token, either in --token-file FILE or as an argument")
			}

			var text string
			if file != "" {
				content, err := a.ReadText(ctx, file, 4096, // the size limit, in bytes
					"specify a file that contains only the join token printed by nodectl cluster token")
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
				return cli.WithHint(
					"copy the complete token, or create a new one with nodectl cluster token", err)
			}

			var joined api.JoinResponse
			if err := callSocket(ctx, a, api.ClusterJoin, api.JoinRequest{Token: text}, &joined); err != nil {
				for _, code := range []api.Code{api.CodeNotFound, api.CodeNotAllowed, api.CodeExpired} {
					err = hints.WrapIfCode(code, "join tokens expire and work only once: "+
						"ask an operator to create a new one with nodectl cluster token", err)
				}
				return err
			}

			status := printNodeKey(ctx, a)
			if wasMember := joined.Before; wasMember {
				a.Infof("node %s is already a member of cluster %s; the token was not needed",
					joined.Node, joined.Cluster.ID)
				return a.PrintID(joined, joined.Node)
			}
			next := "in a new cluster, run nodectl dkek create. If the cluster already has a DKEK, " +
				"run nodectl dkek reshare to give the node a share, and nodectl device replace to provision its device"
			if slices.Contains(status.Topics, api.TopicRebuild) { // the status warns of an unfinished rebuild
				next = hints.FinishRebuild
			} else if status.DKEK.KCV == "" { // no DKEK is known
				next += "; " + hints.OrImportDKEK
			}
			a.Infof("node %s joined cluster %s. next: %s", joined.Node, joined.Cluster.ID, next)
			a.Infof("if the cluster has keys, run nodectl cluster backup now: " +
				"this node cannot restore backups from before it joined")
			return a.PrintID(joined, joined.Node)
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
		a.Infof("note: cannot get the node's key fingerprint: %s; run nodectl cluster status -o wide to see it",
			api.Plain(err.Error()))
		return status
	}
	a.Infof("this is %s: each operator must verify this key before running nodectl cluster accept",
		describe.Member(api.Endpoint{Name: status.Node.Name, Fingerprint: status.Node.Fingerprint}))
	return status
}
