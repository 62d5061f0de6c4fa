package verify

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestWriterAndCheckerAreNotSwapped(t *testing.T) {
	t.Parallel()
	writer, checker := dkek.NodeID{1}, dkek.NodeID{2}
	hosts := []api.Endpoint{{ID: writer.String()}, {ID: checker.String()}}
	err := Rewrap(&fsm.CeremonyRequest{Rewrap: &fsm.RewrapTerms{Writer: checker}}, hosts)
	if err == nil || !strings.Contains(err.Error(), "rewrap the keys on a node other than") {
		t.Error(err)
	}
}

func TestShareFilesThatWereNotAskedForAreRefused(t *testing.T) {
	holder := dkek.Holder{Node: dkek.NodeID{1}}
	plan := &dkek.Plan{Holders: []dkek.Holder{holder}, Threshold: 1}
	want := SharingSpec{Holders: []api.Endpoint{{ID: holder.Node.String()}}}
	for _, files := range [][]int{nil, {1}} {
		open := &fsm.CeremonyRequest{Kind: fsm.CeremonyCreate, Plan: plan, Files: files}
		if err := DealingPlan(open, nil, want); (err == nil) != (files == nil) {
			t.Errorf("with the files %v: %v", files, err)
		}
	}
}
