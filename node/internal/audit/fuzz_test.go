package audit

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func FuzzAudit(f *testing.F) {
	n, state := localtest.New(f), chain{}.with(60, "key create")
	state.forgotten = 50
	localtest.FuzzFile(f, n, segmentFile(0), []byte(`{"seq":1,"previous":"00"}`+"\n"+`{"seq":2}`+"\n{"), func(t *testing.T, _ []byte) error {
		records := (&FileStore{Node: n}).Search(state, &api.AuditQuery{After: 1, Before: 50, Limit: 3}, Filter{}).Records
		for _, r := range records {
			if r.Seq <= 1 || r.Seq >= 50 {
				t.Fatalf("record %d was not asked for", r.Seq)
			}
		}
		if len(records) > 3 {
			t.Fatalf("%d records", len(records))
		}
		return nil
	})
}
