package safety

import (
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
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

// Check returns an error if a member's device must not receive the DKEK because it is recorded as lost.
//
// One operator can record any device as lost, and the record is permanent. So that a stolen operator key cannot
// prevent every rekey, notLost lists the serial numbers whose records are declared false. That is the decision of the
// operators who approve the step, so the caller must take the list from what they sign.
func (lost LostDevices) Check(member, serial string, notLost []string) error {
	if !slices.Contains(lost, serial) || slices.Contains(notLost, serial) {
		return nil
	}
	return errors.New(LostDeviceWarning(member, serial))
}

// LostDeviceWarning returns the warning about a member whose device is recorded as lost.
func LostDeviceWarning(member, serial string) string {
	return fmt.Sprintf("%s uses device %s, which is recorded as lost and would get the DKEK", member, serial)
}

// LostDeviceRemedy returns the advice for an error of [LostDevices.Check].
func LostDeviceRemedy(member, serial string) string {
	return fmt.Sprintf("replace that device or remove %s first; if the device was not lost, cancel any open ceremony "+
		"or plan for this step, and repeat the command with --not-lost %s", member, words.ShellQuote(serial))
}
