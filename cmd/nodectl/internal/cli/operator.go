package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Package operator implements the operators' tasks, but has no user interface. It reports progress through events, and
// requests confirmation through questions. This file connects both to the terminal.

// TrustStore returns the store that validates and saves updates to the session's cluster file.
func (s *Session) TrustStore() *trust.Store {
	if a := s.App; s.trust == nil {
		s.trust = &trust.Store{
			Client: s.Client, File: s.File, Path: a.ClusterPath(), Infof: a.Infof, Busy: a.StartProgress,
			Notef: func(format string, args ...any) { a.Infof("note: "+format, args...) },
		}
	}
	return s.trust
}

// Operator returns an [operator.Operator] that uses this session and prints its events on stderr.
func (s *Session) Operator() *operator.Operator { return operator.New(s.OperatorConfig()) }

// OperatorConfig returns the configuration that [Session.Operator] uses.
func (s *Session) OperatorConfig() operator.Config {
	notify := s.App.eventPrinter()
	confirm := func(ctx context.Context, q operator.Question) error {
		notify(operator.Event{Kind: operator.EventIdle}) // end the progress line before prompting
		return s.App.confirmQuestion(ctx, q)
	}
	return operator.Config{
		Client: s.Client, LoadSigner: s.OperatorKey, Cluster: s.File, Path: s.App.ClusterPath(),
		Notify: notify, Confirm: confirm, Brief: true,
		EscrowDir: s.App.escrowDirOrDefault(), EscrowKeys: s.App.ownEscrowKeyLoader(),
	}
}

// confirmQuestion handles a request for confirmation from package operator. It returns nil to proceed.
func (a *App) confirmQuestion(ctx context.Context, q operator.Question) error {
	switch q.Topic {
	case operator.TopicNewMembers: // a review prompts for new members itself, and shows their keys
		return cause.MembersUnaccepted.Wrap(errors.New(q.Text))
	case operator.TopicRepeatStep:
		return a.confirmRetry(ctx, q.Text)
	case operator.TopicRetireDevice: // q.Text is also the success message, so it is worded as if already done
		q.Text = "if you confirm, " + q.Text
	}
	return a.Confirm(ctx, q.Text)
}

// confirmRetry confirms that the caller may sign another ceremony for a plan step whose previous ceremony is reported
// to have failed. It consumes one of --retries, or prompts if none is left.
//
// It ignores --yes. A malicious node can report false failures to collect signatures, so the user must either limit the
// number of retries or confirm each one.
func (a *App) confirmRetry(ctx context.Context, text string) error {
	if a.StepRetries > 0 {
		a.StepRetries--
		a.Infof("note: %s", text)
		return nil
	}
	prompter := *a
	prompter.Yes = false
	if err := prompter.Confirm(ctx, text); err != nil {
		return WithHint("run nodectl ceremony show to see why the previous ceremony failed; "+
			"then run this command again on a terminal, or with --retries 1",
			fmt.Errorf("%s: %w", text, operator.ErrNotConfirmed))
	}
	return nil
}

// eventPrinter returns a function that prints an Operator's events on stderr. It is not safe for concurrent use.
func (a *App) eventPrinter() func(operator.Event) {
	line := a.ProgressLine()
	var endBusy func() // stops the progress display of an EventBusy, which lasts until the next event
	return func(e operator.Event) {
		if endBusy != nil {
			endBusy()
			endBusy = nil
		}
		switch e.Kind {
		case operator.EventBusy:
			endBusy = a.StartProgress(e.Text)
		case operator.EventProgress:
			line.Show(e.Text)
		case operator.EventIdle:
			line.End()
			line = a.ProgressLine()
		case operator.EventInfo:
			line.End()
			a.Infof("%s", e.Text)
		default:
			line.End()
			a.Infof("%s: %s", e.Kind, e.Text)
		}
	}
}
