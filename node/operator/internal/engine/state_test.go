package engine

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestOneMemberIsNoMajority(t *testing.T) {
	// A member says yes (y) or no (n), or fails (-). One that leaves (l) or is not in the plan (u) says yes.
	for members, want := range map[string]string{
		"yyn": "true", "-yy": "true", "lyy": "true", "l": "true",
		"ynn": "false", "yn": "false", "lyn": "false", "uuynn": "false", "-nn": "false",
		"y-n": "unknown", "ly-": "unknown",
	} {
		file, doc := &client.ClusterFile{}, &plandoc.Document{}
		r := &Run{Engine: New(session.New(nil, file, "", 0, session.User{})), failedQueries: map[string]int{}}
		r.plan = &ReviewedPlan{Plan: &plan.Plan{Doc: doc}}
		r.invalidateViews()
		says := map[*memberView]rune{}
		for i, kind := range members {
			m := api.Endpoint{ID: fmt.Sprint(i)}
			file.Cluster.Members, says[r.viewOf(m.ID)] = append(file.Cluster.Members, m), kind
			if kind != 'u' {
				doc.Members = append(doc.Members, plandoc.Member{Endpoint: m, Leaves: kind == 'l'})
			}
		}
		confirmed, err := r.majorityOfViews(t.Context(), func(_ context.Context, v *memberView) (bool, error) {
			if says[v] == '-' {
				return true, errors.New("no answer")
			}
			return says[v] != 'n', nil
		})
		if confirmed != (want == "true") || (err != nil) != (want == "unknown") {
			t.Errorf("%s: %v, %v; want %s", members, confirmed, err, want)
		}
	}
}
