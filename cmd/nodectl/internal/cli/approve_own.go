package cli

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// ask sends a request. If it has to wait for approvals, a [App.Guarded] command gives the caller's own.
func (s *Session) ask(ctx context.Context, name string, request, response any) (client.Answer, error) {
	if !s.App.approvesOwn || s.Signer == nil {
		return s.Do(ctx, name, request, response)
	}
	approval, tried := s.App.Approval, ""
	approve := func(p api.Pending) (signed bool) {
		if p.Ceremony == tried {
			return false
		}
		tried = p.Ceremony
		signed, err := s.approveOwn(ctx, request, p.Ceremony)
		if err != nil {
			s.App.Say("warning: you have not approved: %v", err)
		}
		return signed
	}
	approval.Progress = func(p api.Pending) {
		if approve(p) {
			p.Approvals++
		}
		if p.Approvals < p.Needed {
			s.App.Approval.Progress(p)
		}
	}
	answer, err := s.Do(client.WithApproval(ctx, approval), name, request, response)
	if said := (*api.Error)(nil); errors.As(err, &said) && said.Pending != nil && approve(*said.Pending) {
		return s.Do(ctx, name, request, response) // that may have been the last one needed
	}
	return answer, err
}

// Guarded adds the flags of a command that dual control may demand approvals for. An operator who runs the
// command then signs their own approval.
func (a *App) Guarded(c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		a.approvesOwn = true
		return run(c, args)
	}
	return a.Asks(c)
}

func (s *Session) approveOwn(ctx context.Context, request any, id string) (signed bool, err error) {
	op, lifetime := s.Operator(), s.App.Approval.Expires
	switch q := request.(type) {
	case api.ClientAddRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.ClientSetRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.ClientLimitRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.ClientUnlimitRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.TokenCreateRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.KeyDeleteRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.MemberRemoveRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.WipeRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	case api.AsideRequest:
		return operator.ApproveOwn(ctx, op, q, id, lifetime)
	}
	return false, nil
}
