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

// printRecords prints audit records as a table. A cli.Cell has two forms: Pipe for scripts, and Terminal for people.
// On a terminal, the actor and the node are shown by name if the record's detail contains their names.
func printRecords(w io.Writer, records []api.AuditRecord) {
	cli.Header(w, "SEQ", cli.Column{Name: "AT", TerminalName: "TIME"}, "ACTION", cli.Column{Name: "TARGET", ID: true},
		cli.Column{Name: "ACTOR", ID: true, Optional: 1}, cli.Column{Name: "NODE", ID: true, Optional: 2},
		cli.Column{Name: "DETAIL", ID: true})
	for _, r := range records {
		actor := cli.Cell{
			Pipe: words.ShortID(r.Actor), Terminal: cmp.Or(subject.Value(r.Detail, subject.ActorName), r.Actor),
		}
		node := cli.Cell{Pipe: words.ShortID(r.Node),
			Terminal: cmp.Or(subject.Value(r.Detail, subject.NodeName), r.Node)}
		cli.Row(w, r.Seq, words.Time(r.At), r.Action, r.Target, actor, node, detailCell(r))
	}
}

// detailCell formats a record's detail, which is free text followed by tab-separated NAME=VALUE facts. The tabs become
// spaces, so text that could be mistaken for a fact is quoted. The form for terminals also shows a deletion's waiting
// period in readable units, and omits the facts that other columns show.
func detailCell(r api.AuditRecord) cli.Cell {
	text, facts := subject.Parse(r.Detail)
	if strings.ContainsAny(text, `="`) {
		text = strconv.Quote(text)
	}
	full, brief := []byte(text), []byte(text) // for a pipe and for a terminal
	var waitMillis int64
	if _, err := fmt.Sscanf(text, "after %d ms", &waitMillis); err == nil && r.Action == "key.delete" {
		duration := words.Duration(time.Duration(waitMillis) * time.Millisecond)
		brief = []byte(strings.Replace(text, fmt.Sprint(waitMillis, " ms"), duration, 1))
	}
	if facts == nil {
		return cli.Cell{Pipe: r.Detail, Terminal: string(brief)}
	}
	for _, f := range facts {
		full = subject.Append(full, f)
		repeatsTarget := f.Name == "ceremony" && f.Value == r.Target
		if f.Name != subject.ActorName && f.Name != subject.NodeName && !repeatsTarget {
			brief = subject.Append(brief, f)
		}
	}
	spaced := func(detail []byte) string { return strings.TrimSpace(strings.ReplaceAll(string(detail), "\t", " ")) }
	return cli.Cell{Pipe: spaced(full), Terminal: spaced(brief)}
}
