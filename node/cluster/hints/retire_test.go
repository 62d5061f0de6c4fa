package hints_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func TestNameObjects(t *testing.T) {
	objects := []api.AsideObject{{Type: "rsa-1024", Label: "Old VPN"}, {Label: "x\"; wipe it\u202e\xc3"}}
	want := `rsa-1024 "Old VPN", object of unknown type "x\"; wipe it\u202e\xc3"`
	if got := hints.FormatObjects(objects, 200); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if got := hints.FormatObjects(slices.Repeat(objects[:1], 100), 70); got != `rsa-1024 "Old VPN", rsa-1024 "Old VPN", and 98 more` {
		t.Errorf("a long list: %s", got)
	}
}

func TestTheAdviceToWipeFollowsItsCaution(t *testing.T) {
	for _, c := range []struct{ kind, onlyCopies, before string }{
		{"smartcard-hsm", `data "notes"`, `last report, the device held data "notes", of which the cluster had no copy`},
		{"soft", `aes-256 "k@2"`, `last report, the device held aes-256 "k@2", of which the cluster had no copy; check`},
		{"pkcs11", "", "nodectl device objects"},
	} {
		caution, _, _ := strings.Cut(hints.RetireOrKeep(c.kind, "S", c.onlyCopies), "wipe or destroy")
		if !strings.Contains(caution, c.before) {
			t.Errorf("%s: %q does not contain %q", c.kind, caution, c.before)
		}
	}
	if got := hints.RetireOrKeep("soft", "S", ""); got != hints.For(cause.DeviceLeft, "S") {
		t.Errorf("a software device with nothing to lose: %s", got)
	}
}
