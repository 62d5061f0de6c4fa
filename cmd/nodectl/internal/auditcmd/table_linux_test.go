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
	released := "SEQ AT ACTION TARGET ACTOR NODE DETAIL" +
		" 1 2001-09-09T01:46:40Z key.delete k 2e2e2e2e2e2e 1f1f1f1f1f1f after 7200000 ms"
	show := func(w io.Writer) { printRecords(w, rows) }
	proctest.CheckTable(t, show, released, []string{"after 2 hours"}, nil)
	show = func(w io.Writer) { printSentences(w, rows, func() Approvers { return Approvers{0: {"bob"}} }) }
	proctest.CheckTable(t, show, released, []string{"EVENT", "scheduled", "bob"}, []string{"key.delete"})
}
