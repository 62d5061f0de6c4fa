package draft

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

func TestBlankNodesDoNotMakeUpForAbsentMembers(t *testing.T) {
	absent := restore.AbsentMember{Endpoint: api.Endpoint{ID: dkek.NodeID{1}.String()}}
	for survivors, wantErr := range map[int]bool{2: true, 3: false} {
		const blankNodes = 2
		r := &restorer{members: make([]plandoc.Member, survivors+blankNodes), evidence: &restore.Result{
			Survivors: make([]restore.Survivor, survivors), Absent: []restore.AbsentMember{absent, absent},
		}}
		if err := r.addAbsentMembers(); (err != nil) != wantErr {
			t.Errorf("%d survivors and 2 absent members: %v", survivors, err)
		}
	}
}
