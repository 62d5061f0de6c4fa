package survey

import (
	"testing"
	"time"
)

func TestAWrongClockDiscardsNoStoppedPlan(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	deadline := now.Add(time.Hour).UnixMilli()
	stopped := planProgress{ID: "stopped", Intention: "a", Deadline: deadline, Steps: 3, Done: 1}
	ended := planProgress{ID: "ended", Intention: "b", Deadline: deadline, Steps: 3, Done: 3, Ended: true}
	for _, years := range []int{-10, 10} {
		wrong := now.AddDate(years, 0, 0)
		if got := mergePlans([]planProgress{stopped, ended}, nil, wrong); len(got) != 1 || got[0] != stopped {
			t.Errorf("at %v, the plans are %+v, want only the stopped one", wrong, got)
		}
		if got := mergePlans(nil, []planProgress{stopped}, wrong); len(got) != 0 {
			t.Errorf("at %v, a plan from outside the retention is added: %+v", wrong, got)
		}
	}
}
