package operator

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestShareFilesThatWereNotAskedForAreRefused(t *testing.T) {
	holder := dkek.Holder{Node: dkek.NodeID{1}}
	plan := &dkek.Plan{Holders: []dkek.Holder{holder}, Threshold: 1}
	want := sharing{holders: []api.Endpoint{{ID: holder.Node.String()}}}
	for _, files := range [][]int{nil, {1}} {
		open := &fsm.Open{Kind: fsm.CeremonyCreate, Plan: plan, Files: files}
		if err := New(Config{}).checkSharing(open, want); (err == nil) != (files == nil) {
			t.Errorf("with the files %v: %v", files, err)
		}
	}
}
