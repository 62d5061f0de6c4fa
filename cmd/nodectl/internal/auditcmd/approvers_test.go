package auditcmd

import (
	"context"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestSentencesNameAllApproversOfAChange(t *testing.T) {
	const alice = "\tactor_name=alice"
	selected := []api.AuditRecord{
		{Seq: 1, Index: 10, Action: "client.add", Target: "web", Detail: alice},
		{Seq: 4, Index: 11, Action: "ceremony.approve", Target: "c2", Detail: "bob\tapproved_by=bob:2e"},
		{Seq: 5, Index: 11, Action: "operator.remove", Target: "eve", Detail: alice + "\tapproved_by=alice:1f\tapproved_by=bob:2e"},
		{Seq: 8, Index: 12, Action: "key.create", Target: "k", Detail: alice},
	}
	excludedByFilter := []api.AuditRecord{
		{Seq: 2, Index: 10, Action: "ceremony.close", Detail: "success \tapproved_by=alice:1f\tapproved_by=bob:2e"},
		{Seq: 3, Index: 10, Action: "audit.more", Detail: "\tcontinues=2\tapproved_by=carol:3d"},
		{Seq: 6, Index: 11, Action: "ceremony.close", Detail: "void \tapproved_by=eve:4c"},
		{Seq: 7, Index: 11, Action: "audit.more", Detail: "\tcontinues=6\tapproved_by=dave:5b"},
	}
	approvers, err := FindApprovers(t.Context(), func(_ context.Context, _ string, _, response any) error {
		response.(*api.Audit).Records = excludedByFilter
		return nil
	}, selected)
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{
		"alice added client web, approved by alice, bob, carol",
		"bob approved c2",
		"alice removed operator eve, approved by alice, bob",
		"alice created key k",
	} {
		if got := Describe(selected[i], "a", approvers).String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
