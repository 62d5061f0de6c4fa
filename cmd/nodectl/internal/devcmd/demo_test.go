package devcmd

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// The demo repeats only what was certainly not done because there was no leader.
func TestTheDemoWaitsForALeader(t *testing.T) {
	noQuorum := &api.Error{Code: api.CodeNoQuorum}
	for _, want := range []error{nil, &api.Error{Code: api.CodeNotAllowed}, &client.OutcomeUnknownError{Err: noQuorum}} {
		answers := []error{noQuorum, noQuorum, want}
		err := new(devNode).retry(t.Context(), func() error {
			answer := answers[0]
			answers = answers[1:]
			return answer
		})
		if !errors.Is(err, want) || len(answers) != 0 {
			t.Errorf("%v, want %v; %d answers are left", err, want, len(answers))
		}
	}
}
