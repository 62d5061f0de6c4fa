package auditcmd

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// printRecords prints audit records as a table. The actor and the node are shown by name if the record's detail
// contains their names.
func printRecords(w io.Writer, records []api.AuditRecord) {
	cli.Header(w, "SEQ", "TIME", "ACTION", cli.Column{Name: "TARGET", ID: true},
		cli.Column{Name: "ACTOR", ID: true, Optional: 1}, cli.Column{Name: "NODE", ID: true, Optional: 2},
		cli.Column{Name: "DETAIL", ID: true})
	for _, r := range records {
		actor := cmp.Or(subject.Value(r.Detail, subject.ActorName), r.Actor)
		node := cmp.Or(subject.Value(r.Detail, subject.NodeName), r.Node)
		cli.Row(w, r.Seq, words.Time(r.At), r.Action, r.Target, actor, node, formatDetail(r))
	}
}

// formatDetail formats a record's detail, which is free text followed by tab-separated NAME=VALUE facts. The tabs
// become spaces, so text that could be mistaken for a fact is quoted. It shows a deletion's waiting period in readable
// units, and omits the facts that other columns show.
func formatDetail(r api.AuditRecord) string {
	text, facts := subject.Parse(r.Detail)
	if strings.ContainsAny(text, `="`) {
		text = strconv.Quote(text)
	}
	var waitMillis int64
	if _, err := fmt.Sscanf(text, "after %d ms", &waitMillis); err == nil && r.Action == "key.delete" {
		duration := words.Duration(time.Duration(waitMillis) * time.Millisecond)
		text = strings.Replace(text, fmt.Sprint(waitMillis, " ms"), duration, 1)
	}
	if facts == nil {
		return text
	}
	detail := []byte(text)
	for _, f := range facts {
		repeatsTarget := f.Name == "ceremony" && f.Value == r.Target
		if f.Name != subject.ActorName && f.Name != subject.NodeName && !repeatsTarget {
			detail = subject.Append(detail, f)
		}
	}
	return strings.TrimSpace(strings.ReplaceAll(string(detail), "\t", " "))
}
