package clustercmd

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestSummaryListsTheWorstProblemFirst(t *testing.T) {
	var out strings.Builder
	printProblems(&out, listProblems(api.Status{
		Warnings: []string{"journal damaged", "no quorum"}, Topics: []api.Topic{api.TopicRecord, api.TopicQuorum},
	}, []string{"only copy"}))
	want := `^warning\tonly copy\nwarning\tno quorum\n *fix\tstart .*\nwarning\tjournal damaged\n *fix\tcheck .*\n\n$`
	if !regexp.MustCompile(want).MatchString(out.String()) {
		t.Errorf("got %q", out.String())
	}
}
