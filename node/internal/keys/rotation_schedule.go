package keys

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// rotationCheckInterval is how often a node looks for keys that are due.
	rotationCheckInterval = 15 * time.Second
	// rotationTurnDuration is how long one member is responsible for a key that is due. Then the next one tries.
	rotationTurnDuration = 5 * time.Minute
	// RotationGracePeriod is how long after its time a rotation is a warning.
	RotationGracePeriod = 6 * rotationTurnDuration
)

// SetRotationSchedule sets how long after each new version a key is rotated. 0 ends that.
func (k *Keys) SetRotationSchedule(ctx context.Context, caller local.Caller, request fsm.RequestID, name string, every time.Duration) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	if err := k.checkRotationSchedule(ctx, every); err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, request, name, func(string, uint64) fsm.Body { return &fsm.KeySchedule{Name: name, Every: every.Milliseconds()} })
}

// checkRotationSchedule checks a period, and that the cluster has schedules.
func (k *Keys) checkRotationSchedule(ctx context.Context, every time.Duration) error {
	period := every.Milliseconds()
	if period == 0 {
		period = int64(every) // less than a millisecond is too short, and does not end a schedule
	}
	if err := fsm.ValidateRotationInterval(period); err != nil {
		return err
	}
	return k.node.AwaitKindSupport(ctx, fsm.KindKeySchedule, "rotation on a schedule")
}

// startRotationScheduler rotates the keys that are due, as far as it is this node's turn. It tries each once in a turn.
func (k *Keys) startRotationScheduler() {
	tried := map[fsm.KeyID]time.Time{}
	k.node.StartChangeLoop(nil, rotationCheckInterval, func(ctx context.Context) {
		for id, at := range tried {
			if time.Since(at) >= rotationTurnDuration {
				delete(tried, id)
			}
		}
		view := k.node.View()
		for key, s := range view.DueRotations(k.currentLogTime(view)) {
			if ctx.Err() != nil || !k.node.HasQuorum() || view.Rebuilding() {
				return
			}
			if _, failed := tried[key.ID]; failed || !k.hasRotationTurn(view, key, s) || !view.MayRotate(key) {
				continue
			}
			if _, err := k.rotate(ctx, k.node.SelfCaller(), key.Name, local.NewRequestID(), true); err != nil && ctx.Err() == nil && k.isRotationDue(k.node.View(), key) {
				tried[key.ID] = time.Now()
				k.node.Logger().Warn("keys: a scheduled rotation failed and is tried again", "key", key.Name, "reason", err)
			}
		}
	})
}

// currentLogTime returns the time that the log would give to a command now.
func (k *Keys) currentLogTime(view *fsm.View) int64 {
	return max(view.Time(), k.node.Now().UnixMilli())
}

func (k *Keys) isRotationDue(view *fsm.View, key *fsm.Key) bool {
	s, ok := view.Schedule(key.ID)
	return ok && s.Due <= k.currentLogTime(view)
}

// hasRotationTurn reports whether this node is the one to rotate a key now. The members whose devices can hold its newest
// version take turns, so that the new version lives where that one does. If two of them disagree about whose
// turn it is, the state takes one version only.
func (k *Keys) hasRotationTurn(view *fsm.View, key *fsm.Key, s *fsm.Schedule) bool {
	newest, ok := view.Version(key.ID, key.Newest)
	if !ok {
		return false
	}
	able := k.readyMembers(view, func(d *fsm.Device) bool { return d.CanHold(key.Type, newest.Material.BlobKind) })
	turn := int64(key.ID[0]) + max(0, k.currentLogTime(view)-s.Due)/rotationTurnDuration.Milliseconds()
	return len(able) > 0 && able[turn%int64(len(able))].ID == k.node.ID()
}
