package httpapi

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

func setKeySchedule(ctx context.Context, r *request, q *api.KeyScheduleRequest) (api.Key, error) {
	err := r.server.keys.SetRotationSchedule(ctx, r.asCaller(), r.id, q.Key, rotationPeriod(q.RotateEverySeconds))
	return r.keyResponse(q.Key, err)
}

// rotationPeriod converts seconds to a duration, clamping the value to avoid overflow. A clamped value is still
// invalid, because the state machine accepts a much smaller range.
func rotationPeriod(seconds int64) time.Duration {
	return time.Duration(max(-1, min(seconds, math.MaxInt64/int64(time.Second)))) * time.Second
}

// scheduleWarnings warns about two kinds of scheduled rotation that are not taking place:
//
//   - An overdue rotation was due more than a grace period ago.
//   - A stalled rotation is suspended because the key's newest version is deleted.
//
// It also sets counts.Overdue to the number of overdue rotations.
func scheduleWarnings(w *warnings, view *fsm.View, now time.Time, counts *api.KeyCounts) {
	if view.Rebuilding() { // scheduled rotation is suspended during a rebuild
		return
	}
	var overdue examples
	for key := range view.DueRotations(now.Add(-keys.RotationGracePeriod).UnixMilli()) {
		overdue.add(func() string { return key.Name })
	}
	counts.Overdue = overdue.count
	w.addIf(api.TopicRotation, overdue.count > 0, "the scheduled rotation of %s is overdue: %s. %s",
		words.Count(overdue.count, "key"), overdue, hints.For(cause.RotationOverdue))
	var stalled examples
	for _, key := range view.StalledSchedules(now.UnixMilli()) {
		stalled.add(func() string { return key.Name })
	}
	w.addIf(api.TopicRotation, stalled.count > 0,
		"the scheduled rotation of %s is paused, because the newest version is deleted: %s. %s",
		words.Count(stalled.count, "key"), stalled, hints.For(cause.RotationPaused))
}

// encryptionCountWarning warns of the AES key versions that approach or have reached their limit of encryptions, and
// with which callers still encrypt.
func encryptionCountWarning(w *warnings, view *fsm.View, now time.Time) {
	var versions examples
	for count := range view.HighEncryptionCounts() {
		if key, ok := view.KeyByID(count.Key); ok && keys.StillEncrypts(view, key, count, now) {
			versions.add(func() string {
				return fmt.Sprintf("%s@%d (%d%%)", key.Name, count.N, 100*count.Count/fsm.MaxEncryptions)
			})
		}
	}
	w.addIf(api.TopicRotation, versions.count > 0, "%s used much of the 2^32 encryptions that AES-GCM permits: %s. "+
		"At 50%%, a key without an approval rule is rotated. At 100%%, the version only decrypts. %s",
		words.Count(versions.count, "key version has", "key versions have"), versions, hints.For(cause.ManyEncryptions))
}
