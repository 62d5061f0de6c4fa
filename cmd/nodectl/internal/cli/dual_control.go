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
func (s *Session) send(ctx context.Context, route string, request, response any) (client.Answer, error) {
	if s.App.selfApprove && s.Signer != nil {
		// The cases cannot be merged, because each instantiates sendGuarded with a different type.
		switch request := request.(type) {
		case api.ClientAddRequest:
			return sendGuarded(ctx, s, route, request, response)
		case api.ClientSetRequest:
			return sendGuarded(ctx, s, route, request, response)
		case api.ClientLimitRequest:
			return sendGuarded(ctx, s, route, request, response)
		case api.ClientUnlimitRequest:
			return sendGuarded(ctx, s, route, request, response)
		case api.KeyDeleteRequest:
			return sendGuarded(ctx, s, route, request, response)
		}
	}
	return s.Do(ctx, route, request, response)
}

// sendGuarded sends a guarded request, which is one that is subject to dual control. It adapts the session's untyped Do
// method to [operator.SendGuarded], which adds the caller's approval.
func sendGuarded[R operator.GuardedRequest](
	ctx context.Context, s *Session, route string, request R, response any,
) (client.Answer, error) {
	send := func(ctx context.Context, req R) (client.Answer, error) { return s.Do(ctx, route, req, response) }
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
