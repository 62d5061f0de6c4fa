package cli

import (
	"io"
	"strings"
	"testing"
)

func TestOfferRepeatsUntilYesOrNo(t *testing.T) {
	for input, want := range map[string]bool{"yes\n": true, "\nperhaps\nY\n": true, "no\nyes\n": false, "": false} {
		a := &App{Streams: Streams{In: strings.NewReader(input), Err: io.Discard}}
		if got, err := a.PromptYesNo(t.Context(), "Continue?"); got != want || err != nil {
			t.Errorf("input %q: got %t, %v", input, got, err)
		}
	}
}
