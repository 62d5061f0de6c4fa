package keys_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The clocks are a year ahead for a moment, which rotates a daily key once.
func TestAScheduleAfterAClockThatWasAhead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		s := startScheduled(t)
		s.after(365 * day)
		before := s.after(-365 * day)
		if early, due := s.after(day-time.Hour), s.after(time.Hour); early != before || due != before+1 {
			t.Errorf("version %d at the correction, %d before a day has passed, and %d after it", before, early, due)
		}
	})
}
