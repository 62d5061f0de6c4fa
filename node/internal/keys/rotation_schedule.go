package keys

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key can have a schedule for automatic rotation, and the replicated state records when its next
// rotation is due. An AES key also becomes due by its number of encryptions (see encryption_count.go).
//
// The Raft leader is not in charge of these rotations, because its device may not support the key's
// type. Instead, the members whose devices can hold the key take turns. Each computes from the agreed
// time whose turn it is, so they exchange no messages about it.

const (
	// rotationCheckInterval is how often a node checks for rotations that are due.
	rotationCheckInterval = 15 * time.Second

	// rotationTurnDuration is how long one member is responsible for a due rotation before the next
	// member takes over.
	rotationTurnDuration = 5 * time.Minute

	// RotationGracePeriod is how long a rotation may be overdue before it is reported as a warning.
	RotationGracePeriod = 6 * rotationTurnDuration
)

// SetRotationSchedule schedules the named key for automatic rotation, which is normally due when its
// newest version is as old as interval. No rotation is performed while that version is not enabled. An
// interval of zero removes the schedule. Any other change needs approvals if the key has an approval rule.
func (k *Keys) SetRotationSchedule(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, name string, interval time.Duration,
) error {
	if err := checkRotationInterval(interval); err != nil {
		return err
	}
	// A schedule applies to the whole key, so the callback ignores the parsed name and version number.
	return k.proposeChange(ctx, caller, requestID, name, func(string, uint64) fsm.Body {
		return &fsm.KeySchedule{Name: name, Every: interval.Milliseconds()}
	})
}

// checkRotationInterval validates a rotation interval.
func checkRotationInterval(interval time.Duration) error {
	millis := interval.Milliseconds()
	if millis == 0 {
		// Only an interval of exactly zero means "no schedule". One below a millisecond also truncates to zero,
		// but must be rejected, so its nanoseconds are validated as if they were milliseconds. For example,
		// 999µs is validated as 999,000 ms (about 17 minutes), which is still below the minimum of an hour.
		millis = int64(interval)
	}
	if err := fsm.ValidateRotationInterval(millis); err != nil {
		return err
	}
	return nil
}

// startRotationScheduler starts the background loop that performs the due rotations for which it is
// this node's turn. After a failure, the node leaves that key alone for the duration of one turn.
func (k *Keys) startRotationScheduler() {
	failedAt := map[fsm.KeyID]time.Time{}
	k.node.StartChangeLoop(nil /* no trigger but the timer */, rotationCheckInterval, func(ctx context.Context) {
		for id, t := range failedAt {
			if time.Since(t) >= rotationTurnDuration {
				delete(failedAt, id)
			}
		}
		k.rotateDueKeys(ctx, failedAt)
	})
}

// rotateDueKeys performs the due rotations for which it is this node's turn. It skips the keys in
// failedAt, and adds those whose rotation fails. It does nothing without a quorum, or while
// the cluster is being rebuilt from a backup.
func (k *Keys) rotateDueKeys(ctx context.Context, failedAt map[fsm.KeyID]time.Time) {
	view := k.node.View()
	for key, dueAt := range k.dueKeys(view) {
		if ctx.Err() != nil || !k.node.HasQuorum() || view.Rebuilding() {
			return
		}
		if _, failed := failedAt[key.ID]; failed {
			continue
		}
		// MayRotate is false if a limit on the number of versions has been reached.
		if !k.hasRotationTurn(view, key, dueAt) || !view.MayRotate(key) {
			continue
		}

		task := device.WriteTask{
			Action:  "rotate " + key.Name,
			Version: fsm.VersionRef{Key: key.ID, N: view.NextVersion(key)},
		}
		err := k.device.LimitWrites(ctx, task, func() error {
			_, err := k.rotate(ctx, k.node.SelfCaller(), key.Name, local.NewRequestID(), true /* scheduled */)
			return err
		})
		if errors.Is(err, device.ErrWritePaused) {
			continue
		}
		// An error does not count if the node is closing, or if the rotation is no longer due, for
		// example because another member has performed it.
		if err != nil && ctx.Err() == nil && k.isRotationDue(k.node.View(), key) {
			failedAt[key.ID] = time.Now()
			k.node.Logger().Warn("keys: an automatic rotation failed, will retry",
				"key", key.Name, "reason", hints.Explain(err))
		}
	}
}

// dueKeys yields the keys for which [Keys.isRotationDue] holds. With each comes the log time from which the members
// count their turns.
func (k *Keys) dueKeys(view *fsm.View) iter.Seq2[*fsm.Key, int64] {
	return func(yield func(*fsm.Key, int64) bool) {
		now := k.node.CurrentLogTime(view)
		for count := range view.HighEncryptionCounts() {
			key, ok := view.KeyByID(count.Key)
			isDue := ok && count.N == key.Newest && view.NeedsRotationByCount(key, now)
			if isDue && !yield(key, key.Created) { // any fixed time lets the turn pass from member to member
				return
			}
		}
		for key, schedule := range view.DueRotations(now) {
			if !yield(key, schedule.Due) {
				return
			}
		}
	}
}

// isRotationDue reports whether key needs an automatic rotation, by its number of encryptions or by its schedule.
func (k *Keys) isRotationDue(view *fsm.View, key *fsm.Key) bool {
	if view.NeedsRotationByCount(key, k.node.CurrentLogTime(view)) {
		return true
	}
	schedule, ok := view.Schedule(key.ID)
	return ok && schedule.Due <= k.node.CurrentLogTime(view)
}

// hasRotationTurn reports whether it is this node's turn to rotate key. The turn passes among the
// ready members whose devices can hold the key's newest version, so that the new version is generated
// on one of the same devices.
//
// Members can disagree about whose turn it is. That is harmless, because the state machine accepts
// only the first version that is proposed for a due rotation.
func (k *Keys) hasRotationTurn(view *fsm.View, key *fsm.Key, dueAt int64) bool {
	newest, ok := view.Version(key.ID, key.Newest)
	if !ok {
		return false
	}
	candidates := k.readyMembers(view, func(d *fsm.Device) bool {
		return d.CanHold(key.Type, newest.Material.BlobKind)
	})
	if len(candidates) == 0 {
		return false
	}

	// The turn advances by one member for each rotationTurnDuration that the rotation is overdue. The
	// first byte of the key's ID selects the member that starts, which spreads the keys over the members.
	overdueMillis := max(0, k.node.CurrentLogTime(view)-dueAt)
	turn := int64(key.ID[0]) + overdueMillis/rotationTurnDuration.Milliseconds()
	return candidates[turn%int64(len(candidates))].ID == k.node.ID()
}
