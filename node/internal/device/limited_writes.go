package device

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file applies a [WriteLimiter] to the node's own device. A software device does not wear, and is not limited.

// maxPauseWarnings limits how many paused tasks the status lists.
const maxPauseWarnings = 3

// listTask is the task of listing the device. A card's driver then also finishes an interrupted key generation,
// for which it writes to the card.
var listTask = WriteTask{Action: "list its objects"}

// loginTask is the task of logging in, for which a card writes its retry counter.
var loginTask = WriteTask{Action: "log in"}

// deleteTask returns the task of deleting the object in slot.
func deleteTask(slot hsm.Slot) WriteTask {
	return WriteTask{Action: fmt.Sprintf("delete the object in slot %d", slot), Slot: slot}
}

// LimitWrites calls attempt unless task is paused, and records the result. A failure counts only if the device
// was written to during the call.
func (d *Device) LimitWrites(ctx context.Context, task WriteTask, attempt func() error) error {
	before := d.writeCount.Load()
	return d.limitWritesIf(ctx, task, attempt, func(error) bool { return d.writeCount.Load() != before })
}

// limitWritesIf is like [Device.LimitWrites], but counts determines which failures count.
func (d *Device) limitWritesIf(
	ctx context.Context, task WriteTask, attempt func() error, counts func(error) bool,
) error {
	if !d.IsHardware() {
		return attempt()
	}
	if err := d.writes.Check(task); err != nil {
		return err
	}
	// Retries must not use up the attempts while the device is absent.
	if d.writes.hasFailed(task) {
		if _, err := d.token.Info(ctx); err != nil {
			return markDeviceError(err)
		}
	}
	err := attempt()
	if err == nil || (ctx.Err() == nil && counts(err)) {
		d.writes.Record(task, d.Serial(), err)
	}
	return err
}

// loadUnlessPaused calls [SlotTable.loadAndProve] unless loading the version is paused. The pause also applies to
// key operations, since a busy client would wear out the device faster than the reconciler.
func (s *SlotTable) loadUnlessPaused(
	ctx context.Context, key *fsm.Key, version *fsm.Version, mayEvict bool,
) (loaded *loadedKey, err error) {
	d := s.device
	erasures, writes := d.eraseCount.Load(), d.writeCount.Load()
	counts := func(err error) bool {
		switch {
		case d.writeCount.Load() == writes:
			return false // for example, the key was already in the device, and failed its proof
		case d.eraseCount.Load() != erasures, errors.Is(err, ErrRekey), errors.Is(err, ErrDeviceBlank):
			return false // the key is not the cause
		case errors.Is(err, hsm.ErrFull), isClashError(err):
			return mayEvict // otherwise an operation that may evict a key can still succeed
		}
		return IsDeviceError(err) || errors.Is(err, ErrWrongKey)
	}
	task := WriteTask{Action: fmt.Sprintf("load %s@%d", key.Name, version.N), Version: version.Ref()}
	err = d.limitWritesIf(ctx, task, func() (err error) {
		loaded, err = s.loadAndProve(ctx, key, version, mayEvict)
		return err
	}, counts)
	return loaded, err
}

// listUnlessPaused calls list, which lists objects of the device, unless listTask is paused.
func (d *Device) listUnlessPaused(
	ctx context.Context, list func(hsm.Device) ([]hsm.Object, error),
) (objects []hsm.Object, err error) {
	err = d.limitWritesIf(ctx, listTask, func() (err error) {
		objects, err = withLogin(ctx, d, list)
		return err
	}, isRefusal)
	return objects, err
}

// recordUnplug ends the pauses of a device that was unplugged or exchanged.
func (d *Device) recordUnplug() {
	if ended := d.writes.RecordUnplug(); ended {
		d.unplugCount.Add(1)
		d.reconciler.WakeUp()
	}
}

// PauseWarnings returns warnings about the paused writes to the device, and about a destroyed key that such a pause
// may leave in it. It omits the tasks of ceremonies, whose own status shows the error.
func (d *Device) PauseWarnings(view *fsm.View) (warnings []string) {
	deletionPaused := false
	for task, err := range d.writes.pausedTasks() {
		version, exists := view.Version(task.Version.Key, task.Version.N)
		isObsolete := exists && (!version.State.Live() || d.slots.presenceOf(task.Version) == presenceProven)
		if task.Ceremony == (fsm.CeremonyID{}) && !isObsolete {
			warnings = append(warnings, api.Plain(err.Error()))
			// A deletion also needs a login and a listing, so only the pause of a key's own task leaves it unaffected.
			deletionPaused = deletionPaused || task.Version == (fsm.VersionRef{})
		}
	}
	slices.Sort(warnings)
	if omitted := len(warnings) - maxPauseWarnings; omitted > 0 {
		warnings = append(warnings[:maxPauseWarnings],
			fmt.Sprintf("device %s has further paused writes: %d", d.Serial(), omitted))
	}
	if !deletionPaused {
		return warnings
	}
	for tombstone := range view.TombstonesAwaiting(d.node.ID()) {
		if key, ok := view.KeyByID(tombstone.Key); ok {
			return append(warnings, fmt.Sprintf("destroyed keys such as %s@%d may still be in device %s: "+
				"if that persists, replace the device and destroy it",
				key.Name, tombstone.N, d.Serial()))
		}
	}
	return warnings
}
