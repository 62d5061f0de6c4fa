package keyname

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestValidAgreesWithTheState(t *testing.T) {
	for _, name := range []string{"", "a", "A", "t/KEK_1", "aB@1", "a\u212a", "a\u0130", "a" + strings.Repeat("B", 128)} {
		if got := Valid(name); got != (fsm.ValidateKeyName(name) == nil) {
			t.Errorf("%q is valid: %v", name, got)
		}
	}
}
