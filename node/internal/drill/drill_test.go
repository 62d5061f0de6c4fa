package drill

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func TestPauses(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct {
		outcome            fsm.Outcome
		every, ended, want time.Duration // ended and want count from the last success
	}{
		{fsm.OutcomeSuccess, 30 * day, 40 * day, 70 * day},
		{fsm.OutcomeDenied, 30 * day, 40 * day, 41 * day},
		{fsm.OutcomeExpired, 30 * day, 40 * day, 41 * day},
		{fsm.OutcomeFailed, 30 * day, 40 * day, 41 * day},
		{fsm.OutcomeLost, 30 * day, 40 * day, 40*day + 10*time.Minute},
		{fsm.OutcomeVoid, 30 * day, 40 * day, 40*day + 10*time.Minute},
		{fsm.OutcomeDenied, 30 * day, 2 * day, 30 * day},
		{fsm.OutcomeDenied, time.Hour, day, day + time.Hour},
	} {
		var h History
		h.add(&Record{Index: 1, Outcome: fsm.OutcomeSuccess})
		h.add(&Record{Index: 2, Outcome: c.outcome, Time: c.ended.Milliseconds()})
		if got := h.nextAttemptAt(c.every).Sub(time.UnixMilli(0)); got != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

func FuzzFile(f *testing.F) {
	n := localtest.New(f)
	seed, err := local.WireEncoder.Marshal(History{Succeeded: &Record{Index: 1, Outcome: fsm.OutcomeSuccess}, Ended: &Record{Index: 2}})
	if err != nil {
		f.Fatal(err)
	}
	localtest.FuzzFile(f, n, historyFile, seed, func(*testing.T, []byte) error {
		d := New(n, time.Hour)
		err := d.history.Load()
		d.history.Value().nextAttemptAt(time.Hour)
		return err
	})
}

func FuzzReports(f *testing.F) {
	localtest.FuzzResponses(f, nil, Report{History{Ended: &Record{Index: 2, Detail: "d"}}, 60, "trouble"})
}
