package review

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestAnApproverSeesKindBindingAndEnd(t *testing.T) {
	login := &fsm.LoginBinding{Issuer: "i", Audience: "a", Claims: map[string]string{"sub": "s"}, JWKSURL: "https://i"}
	var x explainer
	x.explainPermissions(&fsm.ClientPermissions{Auth: fsm.AuthLogin, Login: login, ValidFor: 90 * 86400_000}, nil)
	x.explainPermissions(&fsm.ClientPermissions{Auth: fsm.AuthToken}, &fsm.ClientPermissions{Auth: fsm.AuthToken, Ends: 1000})
	shown := ""
	for _, l := range x.lines {
		shown += l.Label + ": " + l.Text + "\n"
	}
	for _, want := range []string{
		"auth: a login", "issuer: i", "audience: a", `claim: "sub" = "s"`, "https://i", "expires: 90 days after",
		"auth: a token", "expires: NEVER\ncurrently: 1970-01-01T00:00:01Z",
	} {
		if !strings.Contains(shown, want) {
			t.Errorf("no %q in:\n%s", want, shown)
		}
	}
}

func TestAReviewMarksAddedAndRemovedPermissions(t *testing.T) {
	var x explainer
	x.explainPermissions(
		&fsm.ClientPermissions{Prefixes: []string{"web/", ""}, Verbs: fsm.Sign | fsm.Manage},
		&fsm.ClientPermissions{Prefixes: []string{"db/", "web/"}, Verbs: fsm.Sign})
	marked := ""
	for _, l := range x.lines {
		if l.Code != "" {
			marked += l.Code + " " + l.Text + "\n"
		}
	}
	if want := "added EVERY KEY\nremoved db/\nadded manage\n"; marked != want {
		t.Errorf("marked %q, want %q", marked, want)
	}
}

func TestEveryKindHasItsReview(t *testing.T) {
	for _, k := range fsm.CeremonyKinds() {
		if kinds[k].purpose == "" {
			t.Errorf("kinds has no row for %s", k)
		}
	}
}

func TestTheSummaryIsOneLine(t *testing.T) {
	o := &fsm.CeremonyRequest{Kind: fsm.CeremonyKeyUse, Reason: "version\n\u202e  2.0",
		Use: &fsm.KeyUse{Name: "release", N: 2, Action: fsm.ActionSign, Input: &fsm.UseInput{}}}
	if got := kinds[o.Kind].summaryOf(o, "ci"); got != "ci asks to sign with release@2: version 2.0" {
		t.Error(got)
	}
	got := kinds[fsm.CeremonyKeyExport].summaryOf(&fsm.CeremonyRequest{}, "")
	if !strings.HasSuffix(got, "asked to export one wrapped key") {
		t.Error(got)
	}
}

// A member that the operator has not accepted stays unknown, though the cluster file has it.
func TestNewMembersStayUnknown(t *testing.T) {
	file := &client.ClusterFile{}
	file.Cluster.Members = []api.Endpoint{{Fingerprint: "accepted"}, {Fingerprint: "new"}}
	keys := []string{"accepted", "new", "stranger"}
	if got := filterUnknownKeys(keys, file, file.Cluster.Members[1:]); !slices.Equal(got, keys[1:]) {
		t.Error(got)
	}
	if got := filterUnknownKeys(keys, file, nil); !slices.Equal(got, keys[2:]) {
		t.Errorf("when all members are accepted, %q are unknown", got)
	}
}
