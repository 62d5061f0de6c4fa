package fsm_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestOnlyARebuiltClusterImportsAVersionWithItsHistory(t *testing.T) {
	for _, rebuiltFrom := range [][]dkek.ClusterID{nil, {{9}}} {
		l, first := newLab(t), newPerson("node-a")
		l.nodes = []person{first}
		begin := l.rebuildInit(rebuiltFrom != nil, rebuiltFrom...)
		begin.Policy.RequireAudit = true // starts the cluster at command version 13
		l.self(first, begin)
		l.report(first, first.name+"-device")
		create := l.open(fsm.CeremonyCreate, first)
		create.Plan = l.plan(nil, 1, first)
		create.Files, create.Plan.KCV = []int{1}, labKCV
		l.addRecipients(create, first)
		l.openApproved(create)
		l.deal(create)
		l.prove(create)
		l.self(first, l.close(create, first, fsm.OutcomeSuccess))

		withHistory := func(created int64, mark string, disabled bool) *fsm.KeyImport {
			body := l.keyImport("k", 1)
			body.Import.Created, body.Mark, body.Disabled = created, mark, disabled
			return body
		}
		if rebuiltFrom == nil {
			l.refused(fsm.WrongState, first, first, withHistory(1, "", false))
			l.refused(fsm.WrongState, first, first, withHistory(0, "minimum", true))
			continue
		}
		l.refused(fsm.BadRequest, first, first, withHistory(-1, "", false))
		l.refused(fsm.BadRequest, first, first, withHistory(math.MaxInt64, "", false))
		l.refused(fsm.BadRequest, first, first, withHistory(1, "minimum", false))
		l.refused(fsm.BadRequest, first, first, withHistory(1, strings.Repeat("m", fsm.MaxMarkLen+1), true))
		l.self(first, withHistory(1, "", false))
		l.self(first, &fsm.KeySchedule{Name: "k", Every: (24 * time.Hour).Milliseconds()})

		view := l.machine.State()
		key, _ := view.Key("k")
		if version, _ := view.Version(key.ID, 1); version.FirstCreated() != 1 {
			t.Errorf("created at %d, want 1", version.FirstCreated())
		}
		if schedule, _ := view.Schedule(key.ID); schedule.Due <= view.Time() {
			t.Error("the key would be rotated as soon as the rebuild ends")
		}
	}
}
