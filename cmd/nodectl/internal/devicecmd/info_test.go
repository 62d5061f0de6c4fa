package devicecmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// For a card that cannot wrap keys through PKCS #11, the details name the driver that can.
func TestDetailsOfADeviceThatWrapsNothing(t *testing.T) {
	const card = "www.CardContact.de PKCS#15 emulated"
	for _, c := range []struct {
		model   string
		kinds   []string
		advises bool
	}{{card, nil, true}, {card, []string{hsm.BlobPKCS11}, false}, {"a TPM", nil, false}} {
		var text strings.Builder
		details := api.DeviceDetails{Device: api.Device{BlobKinds: c.kinds}}
		details.Model = c.model
		printDetails(&text, details)
		if strings.Contains(text.String(), "smartcard-hsm:") != c.advises {
			t.Errorf("%+v:\n%s", c, text.String())
		}
	}
}

// A token does not tell how many tries are left, and then status does not show -1.
func TestDetailsOfADeviceThatDoesNotCount(t *testing.T) {
	var text strings.Builder
	printDetails(&text, api.DeviceDetails{UserTries: -1, SOTries: 15})
	if want := "tries left\tPIN unknown, SO-PIN 15\n"; !strings.Contains(text.String(), want) {
		t.Errorf("lacks %q:\n%s", want, text.String())
	}
}

// A device that another program uses is not called gone.
func TestADeviceInUseIsNotGone(t *testing.T) {
	const why = "the device cannot be opened"
	for cause, want := range map[api.Cause]string{api.CauseDeviceInUse: "in use: ", "": "gone: "} {
		var text strings.Builder
		printDetails(&text, api.DeviceDetails{Device: api.Device{State: "gone"}, Why: why, Cause: cause})
		if !strings.Contains(text.String(), want+why) {
			t.Errorf("%s: no %q in\n%s", why, want, text.String())
		}
	}
}

// A device that is gone or locked does not show its DKEK. That does not mean that it has none.
func TestAnUnseenDKEKIsUnknown(t *testing.T) {
	for state, want := range map[string]string{"gone": "unknown", "locked": "unknown", "blank": "none"} {
		var text strings.Builder
		printDetails(&text, api.DeviceDetails{Device: api.Device{State: state}})
		if !strings.Contains(text.String(), "DKEK\t"+want+"\n") {
			t.Errorf("%s: the DKEK is not %s in\n%s", state, want, text.String())
		}
	}
}
