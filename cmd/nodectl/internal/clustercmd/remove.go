package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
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
					"run nodectl dkek reshare to invalidate its share (this does not erase the DKEK from its device). "+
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

func clusterLeave(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "leave --node NODE", Short: "ask a running member to leave permanently", Args: cobra.NoArgs,
		Long: `Asks a running member to leave the cluster permanently, with its DKEK share. Like
cluster remove, it fails if the other reachable members would not have a quorum or
enough shares. NODE must be the full name, or at least 4 characters of the ID.`,
		Example: "  nodectl cluster leave --node node-4",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			m, err := s.TrustStore().ResolveMemberExact(ctx, node)
			remainingAddresses := otherAddresses(s.Members(), m)
			if err != nil {
				s.RefreshAndClose(ctx)
				return err
			}
			printRemovalWarnings(ctx, s, m)
			s.RefreshAndClose(ctx) // requestLeave opens its own connections

			what := fmt.Sprintf("member %s (%s) will leave permanently, with its DKEK share", m.Name, m.ID)
			if err := a.Confirm(ctx, what); err != nil {
				return err
			}
			return requestLeave(ctx, a, m, remainingAddresses)
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` that should leave the cluster")
	c.MarkFlagRequired("node")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}

// requestLeave sends the leave request to the member itself, and then refreshes the cluster file from the other
// members, whose addresses are the comma-separated remainingAddresses.
//
// The other members may disconnect the leaving node before that node learns that its removal was committed. The
// outcome of the request is then unknown, and the refreshed member list determines whether the command succeeds.
func requestLeave(ctx context.Context, a *cli.App, leaving api.Endpoint, remainingAddresses string) error {
	target := *a // a copy in which --addr is overridden
	target.Addr = leaving.Address
	var ack api.Ack
	var unknownErr *client.OutcomeUnknownError
	leaveErr := target.Call(ctx, api.MemberLeave, api.MemberLeaveRequest{Node: leaving.ID}, &ack)
	if leaveErr != nil && !errors.As(leaveErr, &unknownErr) {
		return leaveErr
	}

	target.Addr = remainingAddresses
	s, err := target.Connect(ctx)
	if err != nil {
		return errors.Join(leaveErr, err)
	}
	defer s.Close()
	refreshAfterRemoval(ctx, s, leaving)
	if leaveErr != nil && slices.Contains(s.Members(), leaving) {
		return leaveErr
	}

	for _, text := range describe.RemovedMemberDevices(ctx, s.Client, leaving) {
		a.Infof("%s", text)
	}
	for _, text := range describe.RestrictedKeyWarnings(ctx, s.Client, leaving.Name, leaving.Fingerprint) {
		a.Infof("warning: %s", text)
	}
	return a.ReportSuccess(ack, "%s has left", leaving.Name)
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

// otherAddresses returns the comma-separated addresses of all members except excluded.
func otherAddresses(members []api.Endpoint, excluded api.Endpoint) string {
	var addresses []string
	for _, m := range members {
		if m.ID != excluded.ID {
			addresses = append(addresses, m.Address)
		}
	}
	return strings.Join(addresses, ",")
}
