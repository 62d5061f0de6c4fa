package cli_test

import (
	"errors"
	"io/fs"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// Errors with these codes have too many causes for one hint.
func TestNoHintThatMayNotSuitTheError(t *testing.T) {
	for _, code := range []api.Code{
		api.CodeBadRequest, api.CodeNotFound, api.CodeExists, api.CodeNotAllowed, api.CodeConflict, api.CodeExpired,
		api.CodeWrongState, api.CodeUnsupported, api.CodeUnavailable,
	} {
		if got := new(cli.App).HintFor(&api.Error{Code: code, Message: "refused"}); got != "" {
			t.Errorf("%s: %q", code, got)
		}
	}
	if got := new(cli.App).HintFor(errors.New("unrecognised")); got != "" {
		t.Errorf("an unrecognised error: %q", got)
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
