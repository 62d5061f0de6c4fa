package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Whoever has a device that contains the DKEK may be able to unwrap the cluster's keys. The replicated
// state therefore lists the devices that have left the cluster with a DKEK (see [fsm.FormerDevice]), and
// warns the operators about them.
//
// Restoring a backup would forget the devices that were provisioned or stolen after the backup was made.
// To prevent this, each node records the devices in a file outside its log, and a restore plan adds the
// missing ones to the backup's list.
//
// The plan's statement is the part that the operators sign, and its notes are unsigned messages for them.
// statement.Lost lists the members that the restore removes. That is unrelated to a device's Lost field,
// which holds the reason that an operator gave when recording the device as lost, and is otherwise empty.

// knownDevicesFile is the name of the file that holds an [fsm.KnownDevices].
//
// The file is neither sealed nor signed, because a forged entry gives no device access. An entry only causes
// warnings or, if it marks the device as lost, keeps the DKEK from that device until the operators overrule it.
const knownDevicesFile = "known-devices"

// readKnownDevices reads [knownDevicesFile]. If the file does not exist, the record is empty. If the file
// is unreadable, it returns an empty record together with the error.
func readKnownDevices(n *local.Node) (*fsm.KnownDevices, error) {
	content, err := n.Files().Read(knownDevicesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return &fsm.KnownDevices{}, nil
	}
	if err != nil {
		return &fsm.KnownDevices{}, fmt.Errorf("the file %q cannot be read: %w", knownDevicesFile, err)
	}
	known, err := fsm.ParseKnownDevices(content)
	if err != nil {
		return &fsm.KnownDevices{}, fmt.Errorf("the file %q cannot be read: %w", knownDevicesFile, err)
	}
	return known, nil
}

// writeKnownDevices stores known in [knownDevicesFile].
func writeKnownDevices(n *local.Node, known *fsm.KnownDevices) error {
	content, err := known.Encode()
	if err != nil {
		return err
	}
	return n.Files().Write(knownDevicesFile, content)
}

// trackDevices starts a goroutine that keeps [knownDevicesFile] up to date until the node closes.
func trackDevices(n *local.Node, membership *local.Membership) {
	stored, err := readKnownDevices(n)
	if err != nil {
		n.Logger().Warn("cannot read the saved list of devices (used when restoring a backup); recreating it "+
			"automatically from the cluster's state",
			"reason", err)
	}

	alreadyFailing := false // of a series of failed writes, only the first is logged
	changed := membership.State.Watch(fsm.TableFormerDevices, fsm.TableMembers)
	n.StartChangeLoop(changed, recordRetryInterval, func(context.Context) {
		updated := stored.UpdatedFrom(n.View())
		if slices.Equal(updated.Devices, stored.Devices) {
			return
		}
		if err := writeKnownDevices(n, updated); err != nil {
			if !alreadyFailing {
				n.Logger().Error("failed to save the list of devices (used when restoring a backup), will retry",
					"reason", err)
			}
			alreadyFailing = true
			return
		}
		stored = updated
		alreadyFailing = false
	})
}

// missingDevices returns the devices in this node's record that the cluster would forget if statement
// restored it to view. If the record is unreadable, it returns no devices, and a warning in notes.
func missingDevices(
	n *local.Node, view *fsm.View, statement *fsm.RecoverStatement,
) (missing []fsm.FormerDevice, notes []string) {
	known, err := readKnownDevices(n)
	if err != nil {
		notes = []string{
			fmt.Sprintf("WARNING: this node cannot tell which devices were removed or stolen after the backup, "+
				"so record any stolen device again afterwards (see docs/repair/stolen.md): %v",
				err),
		}
	}
	return known.MissingAfterRestore(view, statement.Lost), notes
}

// describeDevice returns a clause for a note, which states the DKEK that device contains and whether the
// device was recorded as lost.
func describeDevice(device fsm.FormerDevice) string {
	// An entry without a serial number stands for the devices that did not fit into the state's list.
	// Messages and commands refer to it by the name hints.UnlistedDevices.
	name := "device " + cmp.Or(device.Serial, hints.UnlistedDevices)
	if device.Lost != "" {
		return fmt.Sprintf("%s was recorded as lost with the DKEK %v (%s)", name, device.KCV, device.Lost)
	}
	return fmt.Sprintf("%s has received the DKEK %v", name, device.KCV)
}

// planMissingDevices finds the devices that a restore of backup would forget, and returns the value for
// [Plan.Devices] and notes on them. If there are any, it also sets statement.State to the digest of the
// backup with those devices added, so that the operators' signatures cover them.
// statement must already have its Index, Time and Lost.
func planMissingDevices(
	n *local.Node, backup *fsm.Backup, statement *fsm.RecoverStatement,
) (encoded []byte, notes []string, err error) {
	missing, notes := missingDevices(n, backup.Machine.State(), statement)
	if len(missing) == 0 {
		return nil, notes, nil
	}
	backup, err = backup.WithDevices(missing, statement)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: create the plan on another member, or move the file %q away",
			err, knownDevicesFile)
	}
	statement.State = backup.Machine.Digest()

	for _, device := range missing {
		notes = append(notes,
			describeDevice(device)+"; the backup does not record this, but the restored cluster will")
	}
	encoded, err = (&fsm.KnownDevices{Devices: missing}).Encode()
	return encoded, notes, err
}

// applyDevices returns a copy of backup with the devices in p.Devices added, or backup itself if there
// are none. statement is the plan's statement.
func (p *Plan) applyDevices(backup *fsm.Backup, statement *fsm.RecoverStatement) (*fsm.Backup, error) {
	if len(p.Devices) == 0 {
		return backup, nil
	}
	planned, err := fsm.ParseKnownDevices(p.Devices)
	if err != nil {
		return nil, err
	}
	return backup.WithDevices(planned.Devices, statement)
}

// forgottenDevices is like missingDevices, for a view that already includes any devices that the plan adds.
func forgottenDevices(
	n *local.Node, view *fsm.View, statement *fsm.RecoverStatement,
) (forgotten []fsm.FormerDevice, notes []string) {
	missing, notes := missingDevices(n, view, statement)
	// Each entry has the log index at which its device left the cluster. If the plan adds a device that had
	// not left yet, view lists it with the index of the restore. That differs from this node's record, so
	// missingDevices still returns the device, although it is not forgotten.
	isAdded := func(device fsm.FormerDevice) bool { return isDeviceAddedByPlan(view, statement, device) }
	return slices.DeleteFunc(missing, isAdded), notes
}

// isDeviceAddedByPlan reports whether view lists device as leaving the cluster with the restore that
// statement describes. If device is lost, view must also record that.
func isDeviceAddedByPlan(view *fsm.View, statement *fsm.RecoverStatement, device fsm.FormerDevice) bool {
	for row := range view.FormerDevices() {
		omitsLoss := device.Lost != "" && row.Lost == ""
		if row.Serial == device.Serial && row.Index == statement.Index && !omitsLoss {
			return true
		}
	}
	return false
}
