package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// send sends a request. In a command wrapped by [App.WithDualControl], it also signs the caller's own approval if dual
// control requires approvals for the request and the caller's key is loaded.
func (s *Session) send(ctx context.Context, name string, request, response any) (client.Answer, error) {
	if s.App.selfApprove && s.Signer != nil {
		switch q := request.(type) {
		case api.ClientAddRequest:
			return sendGuarded(ctx, s, name, q, response)
		case api.ClientSetRequest:
			return sendGuarded(ctx, s, name, q, response)
		case api.ClientLimitRequest:
			return sendGuarded(ctx, s, name, q, response)
		case api.ClientUnlimitRequest:
			return sendGuarded(ctx, s, name, q, response)
		case api.KeyDeleteRequest:
			return sendGuarded(ctx, s, name, q, response)
		}
	}
	return s.Do(ctx, name, request, response)
}

// sendGuarded adapts the session's untyped Do method to [operator.SendGuarded].
func sendGuarded[R operator.GuardedRequest](
	ctx context.Context, s *Session, name string, request R, response any,
) (client.Answer, error) {
	send := func(ctx context.Context, q R) (client.Answer, error) { return s.Do(ctx, name, q, response) }
	return operator.SendGuarded(ctx, s.Operator(), send, request)
}

// WithDualControl adds the approval flags to a command that is subject to dual control, the setting under which several
// operators must approve a change. An operator who runs the command signs their own approval automatically.
func (a *App) WithDualControl(c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		a.selfApprove = true
		return run(c, args)
	}
	return a.WithApprovalFlags(c)
}
