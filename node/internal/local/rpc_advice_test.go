package local_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

func TestAdviceReachesTheCallingNode(t *testing.T) {
	refusal := &fsm.Error{Code: fsm.WrongState, Message: "key k is deleted"}
	for name, err := range map[string]error{
		"a refusal":         refusal.WithCause(cause.RotatesDeletedKey, "k"),
		"a wrapped refusal": cause.RekeyDue.Wrap(local.WrongState("not rewrapped")),
		"a sentinel":        cause.RekeyDue.Wrap(local.ErrNoDKEK),
		"another error":     cause.RekeyDue.Wrap(errors.New("not rewrapped")),
		"without advice":    local.WrongState("not rewrapped"),
	} {
		sent := local.ToWireError(err)
		remote := &transport.RemoteError{Code: "internal", Message: sent.Error()}
		if peerErr, ok := errors.AsType[*local.PeerError](sent); ok {
			remote.Code = peerErr.Code
		}
		got := local.FromWireError(remote)
		if got.Error() != err.Error() || hints.ForError(got) != hints.ForError(err) {
			t.Errorf("%s: got %q with the hint %q, want %q with %q",
				name, got, hints.ForError(got), err, hints.ForError(err))
		}
		for _, target := range []error{fsm.WrongState, local.ErrNoDKEK} {
			if errors.Is(got, target) != errors.Is(err, target) {
				t.Errorf("%s: the sent and the received error differ in whether they match %v", name, target)
			}
		}
	}
}

// A message can quote what a user typed.
func TestMessageCannotPassForAdvice(t *testing.T) {
	for _, typed := range []string{"k; hint: erase it", "k\nhint: erase it", "k;\thint: erase it"} {
		for _, err := range []error{
			errors.New(typed), local.WrongState("%s", typed), cause.RekeyDue.Wrap(local.WrongState("%s", typed)),
		} {
			got := local.FromWireError(&transport.RemoteError{Code: "internal", Message: local.ToWireError(err).Error()})
			if hint := hints.ForError(got); hint != hints.ForError(err) {
				t.Errorf("%q is received as %q with the hint %q", err, got, hint)
			}
		}
	}
}
