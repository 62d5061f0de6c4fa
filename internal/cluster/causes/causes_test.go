package causes

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestErrorsOfOldAndNewNodes(t *testing.T) {
	for _, c := range []struct {
		code    api.Code
		message string
		want    api.Cause
	}{
		{api.CodeNotFound, "there is no such route", api.CauseUnknownRoute},
		{api.CodeBadRequest, `unknown query parameter "key"`, api.CauseUnknownParameter},
		{api.CodeNoDKEK, "the cluster has no DKEK yet: run dkek create", api.CauseDKEKNotCreated},
		{api.CodeNotAllowed, "key a is for sign, not for derive", api.CauseKeyForbids},
		{api.CodeExists, "key a already has these clients and copies", api.CauseKeyUnchanged},
		{api.CodeExists, "there is a key a already: names are not used again", ""},
		{api.CodeBadRequest, `label "no such route"`, ""},
	} {
		for _, e := range []*api.Error{{Message: c.message}, {Message: "reworded", Cause: c.want}} {
			e.Code = c.code
			if got := FromError(fmt.Errorf("wrapped: %w", e)); got != c.want {
				t.Errorf("%q: got %q, want %q", e, got, c.want)
			}
		}
	}
}

func TestWarningsOfOldAndNewNodes(t *testing.T) {
	for _, c := range []struct {
		topic api.Topic
		text  string
		want  api.Cause
	}{
		{api.TopicBackup, "a writes no scheduled backups", api.CauseBackupFails},
		{api.TopicBackup, "make a backup now (nodectl cluster backup)", ""},
		{api.TopicAudit, "the audit sink a fails", api.CauseSinkFails},
		{api.TopicLogin, "the setting jwks-hosts does not allow a", api.CauseJWKSFails},
		{api.TopicLogin, "remove it, and add it again", ""},
	} {
		if got := FromWarning(nil, c.topic, c.text); got != c.want {
			t.Errorf("%q: got %q, want %q", c.text, got, c.want)
		}
		sent := map[string]api.Cause{"reworded": c.want}
		if FromWarning(sent, c.topic, "reworded") != c.want || FromWarning(sent, c.topic, c.text) != "" {
			t.Errorf("%q: the text counts although the node sends causes", c.text)
		}
	}
}
