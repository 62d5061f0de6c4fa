package session

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// EventKind says how an event is shown. Later releases may add kinds.
type EventKind string

// Package operator publishes and explains these.
const (
	EventInfo     EventKind = "info"
	EventNote     EventKind = "note"
	EventWarning  EventKind = "warning"
	EventProgress EventKind = "progress"
	EventBusy     EventKind = "busy"
	EventIdle     EventKind = "idle"
)

// Topic is what a question is about. Later releases may add topics: refuse those that you do not know.
type Topic string

// Package operator publishes and explains these.
const (
	TopicNewMembers    Topic = "new-members"
	TopicWipeDevice    Topic = "wipe-device"
	TopicRetireDevice  Topic = "retire-device"
	TopicRemoveStolen  Topic = "remove-stolen"
	TopicDKEKHost      Topic = "dkek-host"
	TopicRekey         Topic = "rekey"
	TopicFewerHolders  Topic = "fewer-holders"
	TopicDestroyedKeys Topic = "destroyed-keys"
	TopicRetire        Topic = "retire"
	TopicRepeatStep    Topic = "repeat-step"
)

// AskToConfirm puts a question to the person, and returns nil if they agree.
func (s *Session) AskToConfirm(ctx context.Context, topic Topic, text string) error {
	text = api.OneLine(text)
	if s.user.Confirm == nil {
		return fmt.Errorf("%s: %w", text, ErrNotConfirmed)
	}
	return s.user.Confirm(ctx, topic, text)
}

// Mute hides the events that match, in addition to those that are already hidden, until unmute is called.
// It hides no question, and changes no check.
func (s *Session) Mute(matches func(kind EventKind, cause api.Cause) bool) (unmute func()) {
	previous := s.muted
	s.muted = func(kind EventKind, cause api.Cause) bool {
		return matches(kind, cause) || previous != nil && previous(kind, cause)
	}
	return func() { s.muted = previous }
}

func (s *Session) notify(kind EventKind, text string) (shown bool) {
	if s.user.Notify == nil || s.muted != nil && s.muted(kind, "") {
		return false
	}
	s.user.Notify(kind, api.OneLine(text))
	return true
}

func (s *Session) Infof(format string, args ...any) {
	s.notify(EventInfo, fmt.Sprintf(format, args...))
}
func (s *Session) Notef(format string, args ...any) {
	s.notify(EventNote, fmt.Sprintf(format, args...))
}
func (s *Session) Warnf(format string, args ...any) {
	s.notify(EventWarning, fmt.Sprintf(format, args...))
}
func (s *Session) ShowProgress(text string) { s.notify(EventProgress, text) }
func (s *Session) ShowIdle()                { s.notify(EventIdle, "") }

// ShowWarnings shows the warnings of a node's answer. sent is WarningCauses of that answer.
func (s *Session) ShowWarnings(warnings []string, warningCauses map[string]api.Cause) {
	for _, text := range warnings {
		if s.muted == nil || !s.muted(EventWarning, causes.FromWarning(warningCauses, "", text)) {
			s.notify(EventWarning, text)
		}
	}
}

// StartProgress reports work that is worth showing only if it takes long.
func (s *Session) StartProgress(activity string) (done func()) {
	if !s.notify(EventBusy, activity) {
		return func() {}
	}
	return s.ShowIdle
}

// WithTrace returns a context whose requests cause an [EventBusy], and notes about their answers.
func (s *Session) WithTrace(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(route string) func(client.Answer, error) {
		done := s.StartProgress(describe.RouteActivity(route))
		return func(answer client.Answer, err error) {
			done()
			s.showNotes(answer, err)
		}
	})
}

// WithPollTrace is Traced without the [EventBusy], for loops that report their own progress.
func (s *Session) WithPollTrace(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(string) func(client.Answer, error) { return s.showNotes })
}

func (s *Session) showNotes(answer client.Answer, err error) {
	if err != nil {
		return
	}
	for _, text := range describe.ResponseNotes(answer, s.Trust.File != nil) {
		s.notify(EventNote, text)
	}
}
