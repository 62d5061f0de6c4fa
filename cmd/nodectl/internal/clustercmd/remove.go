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
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func clusterRemove(a *cli.App) *cobra.Command {
	var acceptLoss bool
	c := &cobra.Command{
		Use: "remove NODE", Short: "remove a member permanently", Args: cobra.ExactArgs(1),
		Long: `Removes a member. Its connections are cut, its ID is never used again, and its share
is worthless after the next reshare. Refused if fewer holders than the threshold would
remain. A member that answers is also not removed where the others that answer would
be no majority of the voters.

nodectl cluster change --remove and nodectl node replace also replace the shares, in one plan.

No holder is removed, whether it runs or not, unless enough others answer with a
readable share. --accept-loss overrides that, and then it may be impossible to
provision any device again. Under dual control, other operators must approve it.
The same flag is needed if the member may have the last copy of a quarantined key.

Its device still has the DKEK, and no reshare changes that. The status warns of it
until nodectl device retire says that it was wiped, or is lost.

Afterwards every other operator runs nodectl cluster refresh. Until then their
cluster files have the member, and they can approve nothing.

NODE is the whole name, or at least 4 characters of the ID: a script that removes
node-1 a second time must not remove node-10.`,
		Example: "  nodectl cluster remove node-2",
		RunE: func(c *cobra.Command, args []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				m, err := s.TrustStore().ResolveMemberExact(ctx, args[0])
				if err != nil {
					return err
				}

				what := fmt.Sprintf("member %s (%s) is removed for ever, with its share", m.Name, m.ID)
				if acceptLoss {
					what += ", even if the DKEK cannot be put together without it"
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
				return a.ReportSuccess(ack, "removed %s; if nodectl dkek status still names it as a holder, "+
					"nodectl dkek reshare makes its share worthless, "+
					"but not its device. The other operators run nodectl cluster refresh before they approve anything",
					m.Name)
			})
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	c.Flags().BoolVar(&acceptLoss, "accept-loss", false,
		"remove it even if too few good shares remain, or it has the last copy of a quarantined key")
	return a.WithDualControl(c)
}

func clusterLeave(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "leave --node NODE", Short: "ask a running member to leave permanently", Args: cobra.NoArgs,
		Long: `Asks a running member to leave the cluster permanently, with its share. Refused, like
cluster remove, if the other reachable members would lack a quorum or enough shares.
NODE is its whole name, or at least 4 characters of its ID.`,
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

			what := fmt.Sprintf("member %s (%s) leaves for ever, with its share", m.Name, m.ID)
			if err := a.Confirm(ctx, what); err != nil {
				return err
			}
			return requestLeave(ctx, a, m, remainingAddresses)
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` that leaves")
	c.MarkFlagRequired("node")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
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
	gone, err := s.Operator().RefreshMembers(ctx)
	if err != nil {
		s.App.Infof("note: the cluster file was not refreshed: %s", api.Plain(err.Error()))
	}
	for _, m := range gone {
		if m.ID != removed.ID {
			s.App.Infof("gone from the cluster file: %s", describe.Member(m))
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
