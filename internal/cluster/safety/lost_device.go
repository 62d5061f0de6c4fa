package safety

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// LostDevices lists the serial numbers of the devices that are recorded as lost.
type LostDevices []string

// LostDevicesFromView returns the devices that the replicated state records as lost.
func LostDevicesFromView(view *fsm.View) (lost LostDevices) {
	for d := range view.FormerDevices() {
		if d.Lost != "" && d.Serial != "" {
			lost = append(lost, d.Serial)
		}
	}
	return lost
}

// LostDevicesFromStatus returns the devices that a status reports as lost.
func LostDevicesFromStatus(st api.Status) (lost LostDevices) {
	for _, d := range st.DKEK.FormerDevices {
		if d.Lost != "" && d.Serial != "" {
			lost = append(lost, d.Serial)
		}
	}
	return lost
}

// Check returns an error if a member's device must not receive the DKEK because it is recorded as lost. reason is the
// text with which the operator requested the step.
//
// One operator can record any device as lost, and the record is permanent. So that a stolen operator key cannot
// prevent every rekey, a reason can declare the record false. That is the decision of the operators who approve the
// step, because their signatures cover the reason.
func (lost LostDevices) Check(member, serial, reason string) error {
	if !slices.Contains(lost, serial) || slices.Contains(marker.NotLostSerials(reason), serial) {
		return nil
	}
	return errors.New(LostDeviceWarning(member, serial))
}

// LostDeviceWarning returns the warning about a member whose device is recorded as lost.
func LostDeviceWarning(member, serial string) string {
	return fmt.Sprintf("%s uses device %s, which is recorded as lost and would get the DKEK", member, serial)
}

// LostDeviceRemedy returns the advice for an error of [LostDevices.Check]. Its text must not change, because a
// holder's refusal can be stored in the detail of a failed ceremony.
func LostDeviceRemedy(member, serial string) string {
	return fmt.Sprintf("replace that device or remove %s first; if the device was not lost, cancel any open ceremony "+
		"or plan for this step, and repeat the command with --reason %q", member, marker.NotLost(serial))
}

// LostDeviceHint is like [LostDeviceRemedy], but names nodectl's flag. It is for errors that are never stored.
func LostDeviceHint(member, serial string) string {
	return fmt.Sprintf("replace that device or remove %s first; if the device was not lost, cancel any open ceremony "+
		"or plan for this step, and repeat the command with --not-lost %s, which adds %q to its reason",
		member, words.ShellQuote(serial), marker.NotLost(serial))
}
