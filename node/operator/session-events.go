package operator

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// EventKind says how an [Event] is shown. Later releases may add kinds.
type EventKind string

const (
	EventInfo     EventKind = "info"     // what was done, or comes next
	EventNote     EventKind = "note"     // something unusual
	EventWarning  EventKind = "warning"  // a risk
	EventProgress EventKind = "progress" // the state of a wait; it replaces the one before, and may repeat it
	EventBusy     EventKind = "busy"     // work begins that is worth showing only if it takes long
	EventIdle     EventKind = "idle"     // the wait or the work is over; it has no text
)

// Topic is what a [Question] is about. Later releases may add topics: refuse those that you do not know.
type Topic string

const (
	// TopicNewMembers asks whether to approve a ceremony with members that only a node has vouched for.
	// AcceptMembers avoids the question.
	TopicNewMembers Topic = "new-members"
	// TopicWipeDevice asks whether to erase the device that a member has reported.
	TopicWipeDevice Topic = "wipe-device"
	// TopicRetireDevice asks whether to record a former device as wiped or lost.
	TopicRetireDevice Topic = "retire-device"
	// TopicRemoveStolen asks whether to remove a stolen member, and to record its device as lost.
	TopicRemoveStolen Topic = "remove-stolen"
	// TopicDKEKHost asks whether a host that a node has chosen may see the DKEK.
	TopicDKEKHost Topic = "dkek-host"
	// TopicRekey asks whether to replace the DKEK, and whether the hosts that the text names may see every key.
	TopicRekey Topic = "rekey"
	// TopicFewerHolders asks whether to generate a DKEK of which some pinned members get no share.
	TopicFewerHolders Topic = "fewer-holders"
	// TopicDestroyedKeys asks whether a plan may retire a DKEK whose backup has key versions that were destroyed since.
	TopicDestroyedKeys Topic = "destroyed-keys"
	// TopicRetire asks whether to erase the shares of the former DKEK.
	TopicRetire Topic = "retire"
	// TopicRepeatStep asks whether to sign a second ceremony for the same step of a [parsedPlan].
	TopicRepeatStep Topic = "repeat-step"
)

// ask puts a question to the person, and returns nil if they agree.
func (s *session) ask(ctx context.Context, topic Topic, text string) error {
	text = api.OneLine(text)
	if s.user.confirm == nil {
		return fmt.Errorf("%s: %w", text, ErrNotConfirmed)
	}
	return s.user.confirm(ctx, topic, text)
}

// mute hides the events that match, in addition to those that are already hidden, until unmute is called.
// It hides no question, and changes no check.
func (s *session) mute(matches func(kind EventKind, text string) bool) (unmute func()) {
	before := s.muted
	s.muted = func(kind EventKind, text string) bool {
		return matches(kind, text) || before != nil && before(kind, text)
	}
	return func() { s.muted = before }
}

func (s *session) notify(kind EventKind, text string) (shown bool) {
	if s.user.notify == nil || s.muted != nil && s.muted(kind, text) {
		return false
	}
	s.user.notify(kind, api.OneLine(text))
	return true
}

func (s *session) say(format string, args ...any)  { s.notify(EventInfo, fmt.Sprintf(format, args...)) }
func (s *session) note(format string, args ...any) { s.notify(EventNote, fmt.Sprintf(format, args...)) }
func (s *session) warn(format string, args ...any) {
	s.notify(EventWarning, fmt.Sprintf(format, args...))
}
func (s *session) progress(text string) { s.notify(EventProgress, text) }
func (s *session) idle()                { s.notify(EventIdle, "") }

// busy reports work that is worth showing only if it takes long.
func (s *session) busy(what string) (done func()) {
	if !s.notify(EventBusy, what) {
		return func() {}
	}
	return s.idle
}

// traced returns a context whose requests cause an [EventBusy], and notes about their answers.
func (s *session) traced(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(route string) func(client.Answer, error) {
		done := s.busy(describe.Doing(route))
		return func(answer client.Answer, err error) {
			done()
			s.noteAnswer(answer, err)
		}
	})
}

// polling is traced without the [EventBusy], for loops that report their own progress.
func (s *session) polling(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(string) func(client.Answer, error) { return s.noteAnswer })
}

func (s *session) noteAnswer(answer client.Answer, err error) {
	if err != nil {
		return
	}
	for _, text := range describe.AnswerNotes(answer, s.trust.File != nil) {
		s.notify(EventNote, text)
	}
}
