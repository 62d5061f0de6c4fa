package approvecmd

import (
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestOnlyAnEverydayReviewIsShortened(t *testing.T) {
	for name, change := range map[string]func(*operator.Review){
		"everyday":          func(*operator.Review) {},
		"refused":           func(r *operator.Review) { r.Refusal = errors.New("it has ended") },
		"unknown key":       func(r *operator.Review) { r.UnknownKeys = []string{"5e"} },
		"unknown requester": func(r *operator.Review) { r.Requester.Role = "" },
		"deletion":          func(r *operator.Review) { r.Terms.Use.Action = fsm.ActionDelete },
		"other kind":        func(r *operator.Review) { r.Terms.Use = nil },
	} {
		r := &operator.Review{
			Terms:     &fsm.CeremonyRequest{Use: &fsm.KeyUse{Action: fsm.ActionSign}},
			Requester: operator.Requester{Role: "operator", Name: "alice"},
			Lines: []operator.Line{
				{Label: "opened by", Code: operator.LineRoutine}, {Label: "WARNING", Warning: true}, {Label: "later", Code: "new"},
			},
		}
		change(r)
		var out strings.Builder
		if err := showLinesForApproval(&cli.App{}, &out, r); err != nil {
			t.Fatal(err)
		}
		shown := out.String()
		if strings.Contains(shown, "opened by") == (name == "everyday") ||
			!strings.Contains(shown, "WARNING") || !strings.Contains(shown, "later") {
			t.Errorf("%s:\n%s", name, shown)
		}
	}
}
