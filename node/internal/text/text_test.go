package text

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

func TestSanitiseLabelKeepsCharactersWhole(t *testing.T) {
	want := strings.Repeat("x", hsm.MaxLabel-1)
	if got := SanitiseLabel(want + "é"); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
