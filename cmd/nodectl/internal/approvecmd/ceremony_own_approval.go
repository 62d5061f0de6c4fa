package approvecmd

import (
	"context"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// OfferApproval shows the review of the ceremony that the caller's request is waiting for, and prompts for the
// caller's approval, if that approval would count. Without a terminal, it prints the command that approves instead.
// It only reports errors, because other approvers may still complete the ceremony. For file, see [approveCeremony].
//
// It ignores --yes. A node has composed the ceremony, so only the review shows what the signature would permit.
func OfferApproval(ctx context.Context, s *cli.Session, id, file string) {
	if !awaitsCaller(ctx, s, id) {
		return
	}
	if !s.App.IsInteractive() {
		s.App.Infof("your request does not count as your approval, and there is no terminal to prompt for it: "+
			"to add your approval, run nodectl approve %s", id)
		return
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go cancelWhenDecided(ctx, s, id, cancel)
	app, session := *s.App, *s
	app.Yes, session.App = false, &app
	app.Infof("you are an approver of this request")
	if _, err := reviewAndApprove(ctx, &session, id, file); err != nil && ctx.Err() == nil {
		app.Infof("your approval was not added: %s; still waiting, press Ctrl-C to stop", api.Plain(err.Error()))
	}
}

// awaitsCaller reports whether the caller's approval would count for the ceremony id. Of those who can make a request,
// only operators can also approve.
func awaitsCaller(ctx context.Context, s *cli.Session, id string) bool {
	if s.File == nil || s.Signer == nil || !s.File.HasOperator(s.Signer) {
		return false
	}
	list, err := s.CeremonyList(ctx, api.CeremonyListQuery{Mine: true, Limit: api.MaxPage})
	return err == nil && slices.ContainsFunc(list.Ceremonies, func(c api.Ceremony) bool { return c.ID == id })
}

// cancelWhenDecided calls cancel once the ceremony id no longer collects approvals, so that an unanswered prompt does
// not block a request that others have approved or denied.
func cancelWhenDecided(ctx context.Context, s *cli.Session, id string, cancel func()) {
	for query := (api.CeremonyQuery{ID: id}); ; {
		c, err := s.CeremonyShow(ctx, query)
		if err == nil && c.State != api.CeremonyOpen {
			cancel()
		} else if err == nil {
			query.After, query.WaitSeconds = c.Revision, 20
		}
		if retry.Sleep(ctx, time.Second) != nil {
			return
		}
	}
}
