package local

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestOnlyDisablingIsARevocation(t *testing.T) {
	for _, disable := range []bool{true, false} {
		change := fsm.KeyState{Name: "k", Disable: disable}
		for _, body := range []fsm.Body{&change, &fsm.KeyMarkedState{Change: change, Mark: "m"}} {
			if got := isRevocation(emptyView, fsm.Command{Body: body}); got != disable {
				t.Errorf("%T with Disable %v is a revocation: %v", body, disable, got)
			}
		}
	}
}
