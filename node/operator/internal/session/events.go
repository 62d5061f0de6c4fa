package session

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// EventKind determines how an event is displayed. An event is a line of text for the user, which a session passes
// to the [User.Notify] callback instead of printing it. Later releases may add kinds.
type EventKind string

// Package operator re-exports these kinds.
const (
	EventInfo     EventKind = "info"     // what was done, or comes next
	EventNote     EventKind = "note"     // something unusual
	EventWarning  EventKind = "warning"  // a risk
	EventProgress EventKind = "progress" // the status of a wait, which replaces the previous status
	EventBusy     EventKind = "busy"     // work has started; worth displaying only if it is slow
	EventIdle     EventKind = "idle"     // the wait or the work has finished; has no text
)

// Topic identifies the subject of a confirmation prompt. Later releases may add topics, so a
// program should decline those that it does not recognise.
type Topic string

// Package operator re-exports and documents these topics.
const (
	TopicNewMembers    Topic = "new-members"
	TopicWipeDevice    Topic = "wipe-device"
	TopicRetireDevice  Topic = "retire-device"
	TopicRemoveStolen  Topic = "remove-stolen"
	TopicDKEKHost      Topic = "dkek-host"
	TopicDestroyedKeys Topic = "destroyed-keys"
	TopicRepeatStep    Topic = "repeat-step"
)

// AskToConfirm prompts the user, and returns nil if they agree. If there is no [User.Confirm]
// callback, it returns an error that wraps [ErrNotConfirmed].
func (s *Session) AskToConfirm(ctx context.Context, topic Topic, text string) error {
	text = api.OneLine(text)
	if s.user.Confirm == nil {
		return fmt.Errorf("%s: %w", text, ErrNotConfirmed)
	}
	return s.user.Confirm(ctx, topic, text)
}

// Mute suppresses the matching events, in addition to those already suppressed, until unmute is
// called. Nested calls must be undone in reverse order. Prompts and checks are unaffected.
//
// cause is the machine-readable reason for a node's warning. It is empty for any other event.
func (s *Session) Mute(matches func(kind EventKind, cause api.Cause) bool) (unmute func()) {
	previous := s.muted
	s.muted = func(kind EventKind, cause api.Cause) bool {
		return matches(kind, cause) || (previous != nil && previous(kind, cause))
	}
	return func() { s.muted = previous }
}

// notify emits an event, unless the event is muted or there is no [User.Notify] callback.
func (s *Session) notify(kind EventKind, text string) (shown bool) {
	if s.user.Notify == nil || (s.muted != nil && s.muted(kind, "" /* cause */)) {
		return false
	}
	s.user.Notify(kind, api.OneLine(text))
	return true
}

// IsBrief returns [User.Brief].
func (s *Session) IsBrief() bool { return s.user.Brief }

// Infof emits an [EventInfo].
func (s *Session) Infof(format string, args ...any) {
	s.notify(EventInfo, fmt.Sprintf(format, args...))
}

// Notef emits an [EventNote].
func (s *Session) Notef(format string, args ...any) {
	s.notify(EventNote, fmt.Sprintf(format, args...))
}

// Warnf emits an [EventWarning].
func (s *Session) Warnf(format string, args ...any) {
	s.notify(EventWarning, fmt.Sprintf(format, args...))
}

// ShowProgress emits an [EventProgress].
func (s *Session) ShowProgress(text string) { s.notify(EventProgress, text) }

// ShowIdle emits an [EventIdle].
func (s *Session) ShowIdle() { s.notify(EventIdle, "") }

// ShowWarnings emits the warnings in a node's response, except those that are muted. warningCauses
// is the response's WarningCauses field, which maps the text of a warning to its cause.
func (s *Session) ShowWarnings(warnings []string, warningCauses map[string]api.Cause) {
	for _, text := range warnings {
		if s.muted == nil || !s.muted(EventWarning, warningCauses[text]) {
			s.notify(EventWarning, text)
		}
	}
}

// StartProgress emits an [EventBusy] for an activity that is worth displaying only if it is slow.
// Call done when the activity has finished.
func (s *Session) StartProgress(activity string) (done func()) {
	if shown := s.notify(EventBusy, activity); !shown {
		return func() {}
	}
	return s.ShowIdle
}

// WithTrace returns a context in which each client request emits an [EventBusy], followed by any
// notes about the response, for example that it may be stale.
func (s *Session) WithTrace(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(route string) func(client.Answer, error) {
		done := s.StartProgress(describe.RouteActivity(route))
		return func(response client.Answer, err error) {
			done()
			s.showNotes(response, err)
		}
	})
}

// WithPollTrace is like [Session.WithTrace] without the [EventBusy], for loops that report their own progress.
func (s *Session) WithPollTrace(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(string) func(client.Answer, error) { return s.showNotes })
}

// showNotes emits the notes about a successful response.
func (s *Session) showNotes(response client.Answer, err error) {
	if err != nil {
		return
	}
	hasClusterFile := s.Trust.File != nil
	for _, text := range describe.ResponseNotes(response, hasClusterFile) {
		s.notify(EventNote, text)
	}
}
