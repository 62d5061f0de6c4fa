package restore

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestLaterEntriesDoNotHideALossInARollback(t *testing.T) {
	respond := func(isRolledBack bool, stateIndex, appliedIndex uint64) *response {
		r := &response{log: &source{counts: true, head: Head{Position: Position{1, stateIndex}}}}
		r.Report.HostLog = &api.HostLog{RolledBack: isRolledBack}
		r.Report.Recorded = api.EvidencePosition{Incarnation: 1, Index: appliedIndex}
		return r
	}
	stale, unaware, complete := respond(true, 90, 100), respond(false, 120, 120), respond(true, 100, 100)
	if losses := findEntriesLostInRollback([]*response{stale, unaware}); len(losses) != 1 {
		t.Errorf("no member has entries 91 to 100, but the losses are %q", losses)
	}
	if losses := findEntriesLostInRollback([]*response{stale, unaware, complete}); losses != nil {
		t.Errorf("one member has every entry, but the losses are %q", losses)
	}
}
