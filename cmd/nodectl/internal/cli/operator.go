package cli

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/operator"
)

// TrustStore returns the guard of the session's cluster file.
func (s *Session) TrustStore() *trust.Store {
	if a := s.App; s.trust == nil {
		s.trust = &trust.Store{
			Client: s.Client, File: s.File, Path: a.ClusterPath(), Infof: a.Infof, Busy: a.StartProgress,
			Notef: func(format string, args ...any) { a.Infof("note: "+format, args...) },
		}
	}
	return s.trust
}

// Operator returns an Operator that acts in this session, and prints its events on stderr.
func (s *Session) Operator() *operator.Operator { return operator.New(s.OperatorConfig()) }

// OperatorConfig is the configuration of [Session.Operator].
func (s *Session) OperatorConfig() operator.Config {
	notify := s.App.eventPrinter()
	confirm := func(ctx context.Context, q operator.Question) error {
		notify(operator.Event{Kind: operator.EventIdle}) // ends the line of progress
		return s.App.confirmQuestion(ctx, q)
	}
	return operator.Config{
		Client: s.Client, LoadSigner: s.OperatorKey, Cluster: s.File, Path: s.App.ClusterPath(),
		Notify: notify, Confirm: confirm,
	}
}

func (a *App) confirmQuestion(ctx context.Context, q operator.Question) error {
	if q.Topic == operator.TopicNewMembers { // nodectl marks them in reviews and notes, and goes on
		return nil
	}
	if q.Topic == operator.TopicRepeatStep {
		return a.confirmRetry(ctx, q.Text)
	}
	if q.Topic == operator.TopicRetireDevice { // the text is also the report of success
		q.Text = "if you confirm, " + q.Text
	}
	return a.Confirm(ctx, q.Text)
}

// confirmRetry ignores --yes, with which a node that reports false failures could collect any number of signatures.
func (a *App) confirmRetry(ctx context.Context, text string) error {
	if a.StepRetries > 0 {
		a.StepRetries--
		a.Infof("note: %s", text)
		return nil
	}
	prompter := *a
	prompter.Yes = false
	if prompter.Confirm(ctx, text) != nil {
		return WithHint("see why the earlier one ended with nodectl ceremony show; "+
			"then give the same command on a terminal, or with --retries 1",
			fmt.Errorf("%s: %w", text, operator.ErrNotConfirmed))
	}
	return nil
}

func (a *App) eventPrinter() func(operator.Event) {
	line := a.ProgressLine()
	var endBusy func()
	return func(e operator.Event) {
		if endBusy != nil {
			endBusy()
			endBusy = nil
		}
		switch e.Kind {
		case operator.EventBusy:
			if !a.Approval.Wait { // that shows its own progress
				endBusy = a.StartProgress(e.Text)
			}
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
