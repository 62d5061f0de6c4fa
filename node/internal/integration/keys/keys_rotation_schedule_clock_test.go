package keys_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// The clocks are a year ahead for a moment. The log's time stays there, so a daily key is not rotated any more.
func TestAScheduleAfterAClockThatWasAhead(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		s := startScheduled(t)
		s.after(365 * day)
		s.after(-365 * day)
		status, warning := clustertest.StatusOn(s.Cluster, s.Leader(), api.TopicRotation)
		if status.Keys.Overdue != 1 || !strings.Contains(warning, "nodectl key rotate") ||
			!strings.Contains(warning, "docs/repair/repair-start.md#correct-a-clock") {
			t.Errorf("%d keys count as overdue, with the warning %q", status.Keys.Overdue, warning)
		}
		before := s.after(365 * day)
		after := s.after(day)
		if _, warning := clustertest.StatusOn(s.Cluster, s.Leader(), api.TopicRotation); after != before+1 || warning != "" {
			t.Errorf("when the clocks have reached the log's time: version %d after %d, and the warning %q", after, before, warning)
		}
	})
}
