package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Event tells a person what happens.
type Event struct {
	Kind EventKind
	Text string // one line, without control characters
}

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

// Question asks whether to take a risk.
type Question struct {
	Topic Topic
	Text  string // what happens if the caller agrees
}

// Topic is what a [Question] is about. Later releases may add topics: refuse those that you do not know.
type Topic string

const (
	// TopicNewMembers asks whether to approve a ceremony with members that only a node has vouched for.
	// [Operator.AcceptMembers] avoids the question.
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
	// TopicRepeatStep asks whether to sign a second ceremony for the same step of a [Plan].
	TopicRepeatStep Topic = "repeat-step"
)

func (op *Operator) confirm(ctx context.Context, topic Topic, text string) error {
	if op.inStep() && slices.Contains(op.run.doing.answers, topic) {
		return nil
	}
	text = api.OneLine(text)
	if op.config.Confirm == nil {
		return fmt.Errorf("%s: %w", text, ErrNotConfirmed)
	}
	return op.config.Confirm(ctx, Question{Topic: topic, Text: text})
}

func (op *Operator) notify(kind EventKind, text string) {
	if op.config.Notify != nil {
		op.config.Notify(Event{Kind: kind, Text: api.OneLine(text)})
	}
}

// inStep reports whether the running verb carries out a step of a plan, which has its own review and progress.
func (op *Operator) inStep() bool { return op.run != nil && op.run.doing != nil }

func (op *Operator) say(format string, args ...any) {
	if !op.inStep() {
		op.notify(EventInfo, fmt.Sprintf(format, args...))
	}
}
func (op *Operator) note(format string, args ...any) {
	op.notify(EventNote, fmt.Sprintf(format, args...))
}
func (op *Operator) warn(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); op.run == nil || !op.run.plan.settles(text) {
		op.notify(EventWarning, text)
	}
}
func (op *Operator) progress(text string) { op.notify(EventProgress, text) }
func (op *Operator) idle()                { op.notify(EventIdle, "") }

func (op *Operator) busy(what string) (done func()) {
	if op.run != nil { // a plan has its own line of progress, which each EventIdle would end
		return func() {}
	}
	op.notify(EventBusy, what)
	return op.idle
}

// traced returns a context whose requests cause an [EventBusy], and notes about their answers.
func (op *Operator) traced(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(route string) func(client.Answer, error) {
		done := op.busy(describe.Doing(route))
		return func(answer client.Answer, err error) {
			done()
			op.noteAnswer(answer, err)
		}
	})
}

// polling is traced without the [EventBusy], for loops that report their own progress.
func (op *Operator) polling(ctx context.Context) context.Context {
	return client.WithTrace(ctx, func(string) func(client.Answer, error) { return op.noteAnswer })
}

func (op *Operator) noteAnswer(answer client.Answer, err error) {
	if err != nil {
		return
	}
	for _, text := range describe.AnswerNotes(answer, op.trust.File != nil) {
		op.notify(EventNote, text)
	}
}
