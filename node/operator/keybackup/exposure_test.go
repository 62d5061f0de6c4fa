package keybackup_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

func TestAnImportWarnsOfRemovedAndKeptDevices(t *testing.T) {
	withRebuild(t, node.Policy{}, func(t *testing.T, r rebuild) {
		m := r.source.Leader()
		_, err := m.Device.Generate(t.Context(), 200, hsm.AES256, hsm.Attributes{Label: "Old VPN"})
		clustertest.Must(t, err)
		m.Restart()
		virtualtime.Sleep(time.Minute)
		m.Close()
		m.NewDevice()
		m.Start()
		virtualtime.Sleep(time.Minute)
		wantWarning := func(pattern string) {
			t.Helper()
			r.backup = clustertest.Backup(t, r.source)
			report, err := r.run(r.call, keybackup.Options{})
			if err != nil || !regexp.MustCompile(pattern).MatchString(fmt.Sprint(report.Warnings)) {
				t.Errorf("%v; no match for %s in %q", err, pattern, report.Warnings)
			}
		}
		wantWarning(`the device held aes-256 "Old VPN", of which.*wipe it`)

		for d := range m.View().FormerDevices() {
			request := api.RetireRequest{Serial: d.Serial, Index: d.Index, Kept: true, Reason: "in the safe"}
			_, err = clustertest.Dial(r.source, r.source.Operators[0], m).DeviceRetire(t.Context(), request)
			clustertest.Must(t, err)
		}
		wantWarning(`and is recorded as kept \(in the safe\)`)
	})
}

func TestNoKeyIsImportedIfALostDeviceCannotBeRecorded(t *testing.T) {
	held := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(10) }
	withRebuildInto(t, nodetest.Options{Configure: held}, func(t *testing.T, r rebuild) {
		m := r.source.Leader()
		m.Close()
		m.NewDevice()
		m.Start()
		virtualtime.Sleep(time.Minute)
		for d := range m.View().FormerDevices() {
			request := api.RetireRequest{Serial: d.Serial, Index: d.Index, Lost: true, Reason: "stolen"}
			_, err := clustertest.Dial(r.source, r.source.Operators[0], m).DeviceRetire(t.Context(), request)
			clustertest.Must(t, err)
		}
		r.backup = clustertest.Backup(t, r.source)
		report, err := r.run(r.call, keybackup.Options{})
		if err == nil || !strings.Contains(err.Error(), "command version") || report.Imported != 0 {
			t.Errorf("imported %d versions: %v", report.Imported, err)
		}
	})
}
