package cli

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// ask sends a request. If it has to wait for approvals, App.ApproveOwn may give the caller's own.
func (s *Session) ask(ctx context.Context, name string, request, response any) (client.Answer, error) {
	if s.App.ApproveOwn == nil {
		return s.Do(ctx, name, request, response)
	}
	approval, tried := s.App.Approval, ""
	approve := func(p api.Pending) (signed bool) {
		if p.Ceremony == tried {
			return false
		}
		tried = p.Ceremony
		signed, err := s.App.ApproveOwn(ctx, s, request, p.Ceremony)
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
