package clustercmd

import (
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
)

// clusterAccept returns the "cluster accept" command. New members enter the caller's cluster file automatically, from
// a node's member list, which a compromised node could forge. Accepting a member records locally that the caller has
// verified the member's key.
func clusterAccept(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "accept [NODE...]", Short: "accept new members of your cluster file, after you have checked them",
		Long: `A cluster file takes new members as a node lists them. Ceremonies that name such a
member show it as new until you accept it. First compare its key with the one that
nodectl cluster join printed on that machine: a member can get a share of the DKEK,
and a compromised node can list the right name and ID with another key. Over a node's
socket, nodectl cluster status -o wide shows the key again, as "own key".

Without NODE it accepts all that are new. It asks no node, and writes a file beside
the cluster file.`,
		Example: "  nodectl cluster accept\n  nodectl cluster accept node-4 --yes",
		Args:    cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, names []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			file, err := a.ReadClusterFile(ctx)
			if err != nil {
				return a.WithClusterFileHint(err)
			}

			var named []api.Endpoint
			for _, name := range names {
				m, err := trust.FindMember(file.Cluster.Members, name)
				if err != nil {
					return cli.WithHint("nodectl cluster refresh brings the cluster file up to date, "+
						"and lists its members", err)
				}
				named = append(named, m)
			}

			pins := trust.Store{File: file, Path: a.ClusterPath()}
			// Start from an empty slice, so that the JSON output has [] instead of null.
			members := append([]api.Endpoint{}, pins.UnacceptedMembers()...)
			members = slices.DeleteFunc(members, func(m api.Endpoint) bool {
				return named != nil && !slices.Contains(named, m)
			})
			accepted := struct {
				Accepted []api.Endpoint `json:"accepted"`
			}{members}
			if len(members) == 0 {
				return a.ReportSuccess(accepted, "nothing to accept")
			}

			for _, m := range members {
				a.Infof("new member %s", describe.Member(m))
			}
			if err := a.Confirm(ctx, "accept "+describe.MemberNames(members)); err != nil {
				return err
			}
			if err := pins.AcceptMembers(members); err != nil {
				return err
			}
			return a.ReportSuccess(accepted, "accepted %s", describe.MemberNames(members))
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}
