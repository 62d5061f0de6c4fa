package httpapi

import (
	"context"
	"math"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

func scheduleKey(ctx context.Context, r *request, q *api.KeyScheduleRequest) (api.Key, error) {
	return r.changed(q.Key, r.server.keys.Schedule(ctx, r.asCaller(), r.id, q.Key, periodOf(q.RotateEverySeconds)))
}

// periodOf does not overflow. The state refuses far less than that takes.
func periodOf(seconds int64) time.Duration {
	return time.Duration(max(-1, min(seconds, math.MaxInt64/int64(time.Second)))) * time.Second
}

// scheduleWarnings counts and names the keys that should have been rotated.
func scheduleWarnings(w *warnings, view *fsm.View, now time.Time, counts *api.KeyCounts) {
	var overdue examples
	for key := range view.Due(now.Add(-keys.OverdueAfter).UnixMilli()) {
		overdue.add(func() string { return key.Name })
	}
	counts.Overdue = overdue.count
	w.add(api.TopicRotation, overdue.count > 0, "the scheduled rotation of %s is overdue: %s. nodectl key rotate NAME says what stands in its way",
		words.Count(overdue.count, "key"), overdue)
}
