package operatorcmd

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// runGovernCeremony opens a ceremony that changes the operators or the policy, waits for it unless f.NoWait is set, and
// prints the result. If change is not nil, it is applied to the current policy to produce the proposed one.
func runGovernCeremony(
	a *cli.App, c *cobra.Command, request api.GovernRequest, f approvecmd.CeremonyFlags, change func(*api.Policy),
) error {
	if err := f.Validate(); err != nil {
		return err
	}
	return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
		set, err := s.TrustStore().RefreshOperators(ctx)
		if err != nil {
			return err
		}
		if err := checkRemovedKeysLeave(set, request); err != nil {
			return err
		}
		request.Number = set.Number // the node rejects the request if the operator set has changed since
		if change != nil {
			policy, err := retry.FetchConfirmedPolicy(ctx, s.Client)
			if err != nil {
				return err
			}
			// The fetched policy becomes the request. In a request, a false Rebuilding ends a rebuild, a false
			// RequireAudit turns required auditing off, and nil leaves either setting unchanged. Ensure that
			// neither field is false unless the change function makes it so.
			policy.Rebuilding = nil
			if !describe.RequiresAudit(policy) {
				policy.RequireAudit = nil
			}
			change(&policy)
			request.Policy = &policy
		}
		op := f.Operator(s)
		// Even a ceremony that changes nothing invalidates the other open ceremonies. If IfChanged is set, such
		// a ceremony is skipped, and Govern returns operator.ErrUnchanged.
		if request.IfChanged, err = f.ShouldSkipUnchanged(ctx, op, "" /* any key */); err != nil {
			return err
		}
		ceremony, err := op.Govern(ctx, request)
		if err == nil && !f.NoWait {
			ceremony, err = op.Wait(ctx, ceremony)
		}
		if err != nil {
			return approvecmd.PrintOpenResult(a, ceremony, err) // treats operator.ErrUnchanged as a success
		}

		printRemovalEffects(ctx, s, set, ceremony)
		if ceremony.State == api.CeremonyDone {
			// Pin the new operator set now, because "nodectl node setup" and a restore rely on the pinned set.
			if err := s.UpdatePinnedOperators(ctx); err != nil {
				a.Infof("warning: the list of operators in the cluster file may be out of date: %s; "+
					"an operator can update it with nodectl cluster refresh", api.Plain(err.Error()))
			}
		}
		return approvecmd.PrintOpenResult(a, ceremony, nil)
	})
}

// checkRemovedKeysLeave returns an error if request adds the key of an operator that it removes from set. The ceremony
// would only rename that operator, who would retain access although the user expects a removal.
func checkRemovedKeysLeave(set fsm.OperatorSet, request api.GovernRequest) error {
	for _, added := range request.Add {
		current, found := set.Find(fsm.FingerprintOf(added.Public))
		if !found {
			continue
		}
		if slices.Contains(request.Remove, current.Name) || slices.Contains(request.Remove, added.Fingerprint) {
			return cli.WithHint("have the new operator generate their own keys with nodectl person new",
				fmt.Errorf("cannot remove %s, because the key to add for %s is the same key", current.Name, added.Name))
		}
	}
	return nil
}

// printRemovalEffects lists the changes that remain in effect although ceremony c removed the operators who made
// them. Examples are added clients and pending deletions. set is the operator set from before the ceremony.
// Nothing is printed unless the ceremony is done.
func printRemovalEffects(ctx context.Context, s *cli.Session, set fsm.OperatorSet, c api.Ceremony) {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || request.Proposal == nil || c.State != api.CeremonyDone {
		return
	}
	rows := describe.OperatorRemovalEffects(ctx, s.Client, describe.RemovedOperators(set, request))
	for _, row := range rows {
		s.App.Infof("%s: %s", row[0], row[1])
	}
	if len(rows) > 0 {
		s.App.Infof("the removal is done, but the changes listed above remain in effect. Undo any that you " +
			"do not want. Then confirm the remaining clients and deletions with nodectl operator accept")
	}
}
