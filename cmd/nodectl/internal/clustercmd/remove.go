package clustercmd

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func clusterRemove(a *cli.App) *cobra.Command {
	var acceptLoss bool
	c := &cobra.Command{
		Use: "remove NODE", Short: "remove a member permanently", Args: cobra.ExactArgs(1),
		Long: `Permanently removes a member and closes its connections. Its ID cannot be reused. Its
DKEK share remains valid until the next reshare. To remove a member and replace the
shares in one plan, use nodectl cluster change --remove or nodectl node replace.

Afterwards, every other operator must run nodectl cluster refresh. They cannot approve
anything while their cluster files still list the member.

The member's device still contains the DKEK, even after a reshare. The status shows a
warning until you record with nodectl device retire that the device was wiped or lost.

The removal is refused if fewer share holders than the threshold would remain, or if the
member is reachable and the other reachable members would not form a quorum.

A share holder, running or not, can be removed only if enough other holders respond with
a readable share. --accept-loss overrides this check, but you may then never be able to
provision a device again. Under dual control, other operators must approve its use. The
flag is also required if the member has the last working device for a key, or may have
the last copy of a quarantined key.

NODE must be the full name, or at least 4 characters of the ID, so that a script that
removes node-1 twice cannot remove node-10.`,
		Example: "  nodectl cluster remove node-2",
		RunE: func(c *cobra.Command, args []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				m, err := s.TrustStore().ResolveMemberExact(ctx, args[0])
				if err != nil {
					return err
				}

				what := fmt.Sprintf("member %s (%s) will be removed permanently, with its DKEK share", m.Name, m.ID)
				if acceptLoss {
					what += ", even if the DKEK cannot be reconstructed without it, or a key is left without a device"
				}
				if !a.Yes { // RemoveMember also prints the warnings, but that is after the prompt
					printRemovalWarnings(ctx, s, m)
				}
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}

				ack, err := s.Operator().RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID, AcceptLoss: acceptLoss})
				if err != nil {
					return err
				}
				refreshAfterRemoval(ctx, s, m)
				return a.ReportSuccess(ack, "removed %s; if nodectl dkek status still lists it as a holder, "+
					"run nodectl cluster change --reshare to invalidate its share "+
					"(this does not erase the DKEK from its device). "+
					"The other operators must run nodectl cluster refresh before they can approve anything",
					m.Name)
			})
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	c.Flags().BoolVar(&acceptLoss, "accept-loss", false,
		"remove the member even if too few usable shares remain, or it has the last device or copy of a key")
	return a.WithDualControl(c)
}

// printRemovalWarnings prints a warning for each of the cluster's protections (safeguards that the status assesses)
// that removing m would weaken. The removal is only simulated, on a [safety.Projection].
func printRemovalWarnings(ctx context.Context, s *cli.Session, m api.Endpoint) {
	for _, text := range describe.LoweredProtections(ctx, s.Client, (*safety.Projection).Remove, m.ID) {
		s.App.Infof("warning: %s", text)
	}
}

// refreshAfterRemoval updates the members in the cluster file, as "nodectl cluster refresh" does, because another
// operator may have removed a member in the meantime. A failure is printed but does not fail the command.
func refreshAfterRemoval(ctx context.Context, s *cli.Session, removed api.Endpoint) {
	gone, err := s.Operator().RefreshMembers(clusterfile.WithImplicitRefresh(ctx))
	if err != nil {
		s.App.Infof("note: the cluster file was not refreshed: %s; run nodectl cluster refresh to update it",
			api.Plain(err.Error()))
	}
	for _, m := range gone {
		if m.ID != removed.ID {
			s.App.Infof("removed from the cluster file: %s", describe.Member(m))
		}
	}
}
