package recovery

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Whoever has a device that contains the DKEK may be able to unwrap the cluster's keys. The replicated
// state therefore lists the devices that have left the cluster with a DKEK (see [fsm.FormerDevice]), and
// warns the operators about them.
//
// Restoring a backup would forget the devices that were provisioned or stolen after the backup was made.
// To prevent this, each node records the devices in a file outside its log. A restore adds the missing ones to the
// state.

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
