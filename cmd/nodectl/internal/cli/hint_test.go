package cli_test

import (
	"io/fs"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// If a refusal already says what to do, nodectl adds no general hint.
func TestNoGeneralHintBelowTheWayOut(t *testing.T) {
	for _, code := range []api.Code{api.CodeBadRequest, api.CodeWrongState, api.CodeExists} {
		for message, want := range map[string]string{"it is none": hints.Default(code), "it is none: nodectl device list --local shows it": ""} {
			if got := new(cli.App).HintFor(&api.Error{Code: code, Message: message}); got != want {
				t.Errorf("%s, %q: %q", code, message, got)
			}
		}
	}
	if lost := (&api.Error{Code: api.CodeTimeout, Message: "look with nodectl device info"}); new(cli.App).HintFor(lost) == "" {
		t.Error("an unknown outcome goes without its hint")
	}
}

func TestHintForALinkThatIsNotFollowed(t *testing.T) {
	for _, cause := range []error{atomicfile.ErrForeignLink, syscall.ELOOP} {
		if got := new(cli.App).HintFor(&fs.PathError{Err: cause}); !strings.Contains(got, "remove the link") {
			t.Errorf("%v: %q", cause, got)
		}
	}
}
