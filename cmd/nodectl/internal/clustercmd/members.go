package clustercmd

import (
	"context"
	"errors"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func clusterMembers(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "members", Short: "list the members", Args: cobra.NoArgs,
		Example: `  nodectl --addr unix:/run/keycustodian/socket cluster members`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var list api.Members
			if err := a.Call(ctx, api.MemberList, nil, &list); err != nil {
				return err
			}
			return a.PrintResult(list, func(w io.Writer) { printMembers(w, list.Members) })
		},
	}
}

// printMembers writes the member table. A narrow terminal may omit the Optional columns, the highest number first.
func printMembers(w io.Writer, members []api.Member) {
	cli.Header(w, "NAME", cli.Column{Name: "ID", ID: true, Optional: 1}, "ADDRESS",
		"ROLE", "STATE",
		"REACHABLE", cli.Column{Name: "FINGERPRINT", ID: true, Optional: 2})
	for _, m := range members {
		suffrage := m.Suffrage
		if m.Leader {
			suffrage = "leader"
		}
		cli.Row(w, m.Name, m.ID, m.Address, suffrage, m.State, cli.YesNo(m.Reachable), m.Fingerprint)
	}
}

// explainFailedRefresh adds a hint to err if no member in the cluster file responded. Such a file cannot be refreshed,
// although the cluster may be running on members that joined later.
func explainFailedRefresh(a *cli.App, err error) error {
	unreachable, ok := errors.AsType[*client.UnreachableError](err)
	if !ok || a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "") != "" ||
		slices.ContainsFunc(unreachable.Tries, cli.IsPeerPortError) {
		return err
	}
	return cli.WithHint("a refresh requires a running member that your cluster file lists. If you have missed a "+
		"replacement, get a current cluster file directly from another operator, and copy it to "+a.ClusterPath()+
		". Otherwise run nodectl cluster diagnose", err)
}

func clusterRefresh(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "refresh", Short: "update the cluster file, and show what changed", Args: cobra.NoArgs,
		Example: `  nodectl --cluster cluster.json cluster refresh`,
		Long: `Updates the members' addresses and keys in your cluster file, and lists the members
that were added or removed. Check that you expected these changes. Other commands also
refresh the file, but an operator must run this one to acknowledge that someone else
removed a member. If the file lists the operators, the command also verifies and applies
their signed changes, and any recovery that has undone one.

If only one node responds, the command trusts that node. With --addr, it contacts only
the specified addresses.`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			defer s.Close()
			if s.File == nil {
				return usage.Errorf("there is no cluster file to refresh: " +
					"specify one with NODECTL_CLUSTER or --cluster")
			}

			gone, err := s.Operator().RefreshMembers(ctx)
			if err != nil {
				return explainFailedRefresh(a, err)
			}
			for _, m := range gone {
				a.Infof("removed from the cluster file: %s", describe.Member(m))
			}
			// A member is unaccepted until the operator has verified its key and run nodectl cluster accept.
			s.TrustStore().ReportUnaccepted(s.TrustStore().UnacceptedMembers())
			if s.File.Operators != nil && mayFetchOperators(ctx, s) {
				if err := s.UpdatePinnedOperators(ctx); err != nil {
					return err
				}
			}
			return a.PrintResult(s.File.Cluster, func(w io.Writer) {
				for _, m := range s.File.Cluster.Members {
					cli.Row(w, m.Name, m.ID, m.Address, m.Fingerprint)
				}
			})
		},
	}
}

// mayFetchOperators reports whether the nodes let the caller fetch the changes of operators, which a user may not.
func mayFetchOperators(ctx context.Context, s *cli.Session) bool {
	if !s.TrustStore().ClientUpdatesFile { // the caller is a pinned operator
		return true
	}
	var caller api.Identity
	return s.Call(ctx, api.WhoAmI, nil, &caller) == nil && caller.Role != api.User
}
