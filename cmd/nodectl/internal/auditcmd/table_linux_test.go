package auditcmd

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTablesOnATerminalAndInAPipe(t *testing.T) {
	id, key := strings.Repeat("1f", 16), strings.Repeat("2e", 32)
	rows := []api.AuditRecord{{
		Seq: 1, At: time.Unix(1e9, 0), Action: "key.delete", Target: "k", Actor: key, Node: id,
		Detail: "after 7200000 ms",
	}}
	piped := "SEQ TIME ACTION TARGET ACTOR NODE DETAIL" +
		" 1 2001-09-09T01:46:40Z key.delete k " + key + " " + id + " after 2 hours"
	show := func(w io.Writer) { printRecords(w, rows) }
	proctest.CheckTable(t, show, piped, []string{"after 2 hours"}, nil)
	piped = "SEQ TIME EVENT 1 2001-09-09T01:46:40Z " + Describe(rows[0], id[:12], Approvers{0: {"bob"}}).String()
	show = func(w io.Writer) { printSentences(w, rows, func() Approvers { return Approvers{0: {"bob"}} }) }
	proctest.CheckTable(t, show, piped, []string{"EVENT", "scheduled", "bob"}, []string{"key.delete"})
}
