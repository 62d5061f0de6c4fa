package integration_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
)

func TestDoctorFindsTheNodesDevice(t *testing.T) {
	for name, c := range map[string]struct {
		config  string
		verdict devicecmd.Verdict
		what    string
	}{
		"a card":            {"device: card:" + t.TempDir(), devicecmd.VerdictOK, "firmware"},
		"a dead card":       {"device: 'gone:'", devicecmd.VerdictBroken, "gone"},
		"the default":       {"name: a", devicecmd.VerdictUnchecked, "names no card or token"},
		"a software device": {"device: soft:/nowhere/device", devicecmd.VerdictUnchecked, "names no card or token"},
		"an invalid file":   {"devise: x", devicecmd.VerdictUnchecked, "cannot read the node's configuration"},
	} {
		t.Run(name, func(t *testing.T) {
			p := healthy(t)
			p.write(settings.ServiceConfig, c.config)
			p.wants("device", c.verdict, c.what, "")
		})
	}
}

// A node with a PKCS #11 token needs no reader, but a card may be about to replace the token.
func TestDoctorFindsTheNodesModule(t *testing.T) {
	p := healthy(t)
	readers()(p)
	p.write(settings.ServiceConfig, "device: pkcs11:serial=1?module-path=/none.so")
	findings, _, _ := p.examined()
	if findings["reader"].Verdict != devicecmd.VerdictWarning || findings["module"].Verdict != devicecmd.VerdictBroken {
		t.Errorf("want a warning about the reader, and a broken module: %+v", findings)
	}
}

func TestDoctorSendsNoPINToADeviceThatWasNotSpecified(t *testing.T) {
	p := healthy(t)
	uri, change := initialisedCard(t, "271828")
	p.write(settings.ServiceConfig, "device: "+uri)
	p.examined("--try-default-pins")
	change(func(d hsm.Device) {
		if tries, err := d.Tries(t.Context()); err != nil || tries.User != 3 {
			t.Errorf("%d tries left (%v), want 3", tries.User, err)
		}
	})
}

// TestACardUnderSystemd in cmd/nodectl/e2e runs the real process.
func TestWhenTheDoctorRunsAsTheNodesUser(t *testing.T) {
	const card, software = "name: a\ndevice: 'gone:'", "name: a\ndevice: soft:/nowhere/device"
	for _, c := range []struct {
		config, flags string
		asNode        bool
	}{
		{card, "", true},
		{software, "", true},
		{card, "--try-default-pins", true},
		{card, "--config " + settings.ServiceConfig, true},
		{software, "--config " + settings.ServiceConfig, false},
		{card, "--try-default-pins --config " + settings.ServiceConfig, false},
		{card, "--config /none.yaml", false},
		{card, "--device gone:", false},
		{card, "--module /none.so", false},
	} {
		p := healthy(t)
		p.write(settings.ServiceConfig, c.config)
		p.RunAsNode = func(_ context.Context, args ...string) ([]byte, error) {
			if slices.Contains(args, "--try-default-pins") {
				t.Errorf("the node's user runs %q", args)
			}
			return []byte(`[{"check": "as node", "verdict": "broken", "mend": "anything"}]`), errors.New("exit status 1")
		}
		findings, code, _ := p.examined(strings.Fields(c.flags)...)
		if _, asNode := findings["as node"]; asNode != c.asNode || (asNode && code != 1) {
			t.Errorf("%+v: exit code %d: %+v", c, code, findings)
		}
	}
}

func TestDoctorWarnsIfItCannotRunAsTheNodesUser(t *testing.T) {
	p := healthy(t)
	p.RunAsNode = func(context.Context, ...string) ([]byte, error) { return nil, errors.New("permission denied") }
	findings, code, prose := p.examined()
	if findings["reader"].Verdict != devicecmd.VerdictOK || code != 0 || !strings.Contains(prose, "as root: permission denied") {
		t.Errorf("exit code %d: %+v\n%s", code, findings, prose)
	}
}
