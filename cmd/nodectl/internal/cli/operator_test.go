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
		if err := a.answer(t.Context(), operator.Question{Topic: operator.TopicRepeatStep}); !errors.Is(err, want) {
			t.Errorf("retry %d: got %v, want %v", i+1, err, want)
		}
	}
}
