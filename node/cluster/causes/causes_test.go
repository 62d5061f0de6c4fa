package causes

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestClientsReadOnlyTheCause(t *testing.T) {
	for _, e := range []*api.Error{
		{Code: api.CodeNotFound, Message: "there is no such route"},
		{Code: api.CodeNotAllowed, Message: "key a can be used only for sign, not for derive"},
		{Code: api.CodeNotAllowed, Message: "reworded", Cause: api.CauseKeyForbids},
	} {
		if got := FromError(fmt.Errorf("wrapped: %w", e)); got != e.Cause {
			t.Errorf("%q: got %q, want %q", e, got, e.Cause)
		}
	}
}

func TestRefusalsAreMatchedExactly(t *testing.T) {
	for _, c := range []struct {
		code    api.Code
		message string
		want    api.Cause
	}{
		{api.CodeNotAllowed, "key a can be used only for sign, not for derive", api.CauseKeyForbids},
		{api.CodeNotAllowed, "key a" + phrase.ClientNotListedSuffix, api.CauseKeyForbids},
		{api.CodeNotAllowed, "key a" + phrase.LoginNotAdmittedSuffix, api.CauseKeyForbids},
		{api.CodeExists, "key a already has these clients and copies", api.CauseKeyUnchanged},
		{api.CodeNotAllowed, "key operations are refused", ""},
		{api.CodeNotAllowed, "key a", ""},
		{api.CodeBadRequest, "key a can be used only for sign, not for derive", ""},
		{api.CodeExists, "key a has the label x already has these clients and copies", ""},
	} {
		if got := FromRefusal(c.code, c.message); got != c.want {
			t.Errorf("%s, %q: got %q, want %q", c.code, c.message, got, c.want)
		}
	}
}
