package cli

import (
	"errors"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/node/operator"
)

func TestYesDoesNotRepeatAStep(t *testing.T) {
	a := &App{Streams: Streams{Err: io.Discard}, Yes: true, StepRetries: 1}
	for i, want := range []error{nil, operator.ErrNotConfirmed} {
		if err := a.confirmQuestion(t.Context(), operator.Question{Topic: operator.TopicRepeatStep}); !errors.Is(err, want) {
			t.Errorf("retry %d: got %v, want %v", i+1, err, want)
		}
	}
}

func TestAnUnconfirmedRetireDoesNotReadAsDone(t *testing.T) {
	q := operator.Question{Topic: operator.TopicRetireDevice, Text: "device A is recorded as wiped or destroyed"}
	want := "if you confirm, " + q.Text + ": not done without --yes"
	if err := new(App).confirmQuestion(t.Context(), q); err == nil || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}
