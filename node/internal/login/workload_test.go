package login

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// A session lasts up to 32 days, so a caller can hold one that was issued without a workload ID.
func TestSessionsWithoutAnIDAreSeparateWorkloads(t *testing.T) {
	workloadOf := func(subject, token string) fsm.Workload {
		return (&statement{Subject: displaySubject(subject)}).workload(token)
	}
	if got := workloadOf("repo:acme/app", "token"); got.ID != newWorkloadID("repo:acme/app") {
		t.Errorf("a new session of the same subject would be another workload than %+v", got)
	}
	for _, pair := range [][2]string{
		{"repo:acme/app", "repo:acme/toy"},
		{strings.Repeat("s", 256) + "1", strings.Repeat("s", 256) + "2"},
		{strings.Repeat("s", 253), strings.Repeat("s", 253) + "\U0001F511"},
		{"a b", "a\nb"},
		{"", ""},
	} {
		if workloadOf(pair[0], "first").ID == workloadOf(pair[1], "second").ID {
			t.Errorf("%q and %q are one workload", pair[0], pair[1])
		}
	}
}
