package clustercmd

import (
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// clusterAccept returns the "cluster accept" command. New members enter the caller's cluster file automatically, from
// a node's member list, which a compromised node could forge. Accepting a member records locally that the caller has
// verified the member's key.
func clusterAccept(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "accept [NODE...]", Short: "confirm that you have verified the new members in your cluster file",
		Long: `Records that you have verified a new member's key. Members are added to your cluster
file automatically, and ceremony reviews mark them as new until you accept them.

First compare the member's key with the fingerprint that nodectl node setup printed on
its machine. A compromised node could list the right name and ID with another key, to
obtain a share of the DKEK. To see the key again, run nodectl cluster status -o wide
over the new member's socket, and look for "own key".

Without NODE, all new members are accepted. The command does not contact the cluster.
It writes a file next to the cluster file.`,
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
					return cli.WithHint("run nodectl cluster refresh to update the cluster file "+
						"and list its members", err)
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
			a.Infof("note: whenever you copy %s, copy %[1]s.accepted too: without it, every member counts as accepted",
				filepath.Base(a.ClusterPath()))
			return a.ReportSuccess(accepted, "accepted %s", describe.MemberNames(members))
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
