package httpapi

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// A device that only lacks its PIN must not be replaced.
func TestTheWayOutFitsTheDevice(t *testing.T) {
	t.Parallel()
	for state, way := range map[string]string{
		device.StateLocked: "device enter pin", device.StateGone: "device info --node c",
		device.StateForeignDKEK: "device replace --node c --reason TEXT", "blank": "device replace --node c --reason TEXT",
	} {
		said := deviceWarning("c", &fsm.Device{State: state, BlobKinds: []string{hsm.BlobSmartCardHSM}})
		if !strings.Contains(said, way) || strings.Contains(said, "replace") != strings.Contains(way, "replace") {
			t.Errorf("%s: %s", state, said)
		}
	}
}
