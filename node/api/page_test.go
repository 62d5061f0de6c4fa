package api_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/node/api"
)

const routesIntroduction = `# HTTP routes

[HTTP API](http-api.md) explains how to connect. A route that is marked as a change requires a request ID.

| who | meaning |
|---|---|
| anyone | any caller, even without a certificate |
| operator | a caller with an [operator's](../tasks/operators.md) key |
| user | a client that uses the keys whose names match its prefixes. It needs the permission shown in parentheses |
| auditor | a client with read-only access |
| approver | a client that [approves operations with keys](../tasks/approvals.md) |
| fetcher | a client that [downloads backups](../tasks/backups.md) |
| socket | a caller on the node's Unix socket, which never counts as an operator |

`

func TestReferenceOfRoutes(t *testing.T) {
	rows := [][]string{{"route", "who", "change", "what it does"}}
	for _, r := range api.Routes() {
		var callers []string
		for _, who := range r.Who {
			name := string(who)
			if who == api.User && r.Verb != "" {
				name += " (" + string(r.Verb) + ")"
			}
			callers = append(callers, name)
		}
		change := ""
		if r.Changes {
			change = "yes"
		}
		if r.Name == api.OpenAPI {
			r.Doc = "The OpenAPI document." // its own text is written for that document
		}
		rows = append(rows, []string{testpage.Code(r.Pattern()), strings.Join(callers, ", "), change, testpage.Text(r.Doc)})
	}
	testpage.WriteForSite(t, "routes.md", routesIntroduction+testpage.Table(rows))
}

func TestEveryHeaderIsDocumented(t *testing.T) {
	read := func(name string) string {
		content, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return string(content)
	}
	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	page, constant, found := read("../../docs/reference/http-api.md"), regexp.MustCompile(`\bHeader\w+ += "(.+?)"`), 0
	for _, file := range files {
		for _, header := range constant.FindAllStringSubmatch(read(file), -1) {
			found++
			if !strings.Contains(page, "\n| `"+header[1]+"` |") {
				t.Errorf("docs/reference/http-api.md has no row for the header %s", header[1])
			}
		}
	}
	if found == 0 {
		t.Error("no header was found")
	}
}
