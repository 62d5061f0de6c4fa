package devicecmd

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestADeviceHoldsNoMoreKeysThanItShould(t *testing.T) {
	for want, d := range map[string]api.Device{
		"1 of 1": {Keys: 1, Restored: &api.Restored{}}, // the report is from before the key was made
		"1 of 2": {Keys: 1, Restored: &api.Restored{Total: 3, Unable: 1}},
	} {
		if got := FormatKeyCount(d); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
