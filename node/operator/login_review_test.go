package operator_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestTheReviewShowsWhomALoginAdmits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		op := operator.New(nodetest.Start(t, 1).OperatorConfig(0))
		// The console folds lines that have a code, so the line must have none.
		wantLine := func(o *fsm.CeremonyRequest, text string) {
			t.Helper()
			lines, err := op.LinesOfOpen(t.Context(), o)
			must(t, err)
			if !slices.ContainsFunc(lines, func(l operator.Line) bool {
				return l.Code == "" && strings.Contains(l.Text, text)
			}) {
				t.Errorf("no line has %q: %v", text, lines)
			}
		}
		const lookalike = "repo:\u0430cme/app\" approved"
		for text, workload := range map[string]fsm.Workload{
			`subject "repo:\u0430cme/app\" approved"`: {ID: fsm.SubjectID(lookalike), Subject: lookalike},
			`TRUNCATED OR ALTERED here: "repo:"`:      {ID: fsm.SubjectID(lookalike), Subject: "repo:"},
			"embeds a node":                           {ID: fsm.SubjectID("")},
			"one session":                             {ID: [32]byte{1}},
		} {
			use := &fsm.KeyUse{Name: "k", Action: fsm.ActionDelete, Workload: workload}
			wantLine(&fsm.CeremonyRequest{Kind: fsm.CeremonyKeyUse, Use: use}, text)
			wantLine(&fsm.CeremonyRequest{Kind: fsm.CeremonyPermit, Permit: &fsm.Permit{Delete: use}}, text)
		}

		login := &fsm.LoginBinding{Issuer: "https://gitlab.com", Claims: map[string]string{"ref": "main"}}
		add := &fsm.Permit{Client: &fsm.ClientPermissions{Name: "ci", Auth: fsm.AuthLogin, Login: login}}
		wantLine(&fsm.CeremonyRequest{Kind: fsm.CeremonyPermit, Permit: add}, "identifies an owner")
	})
}
