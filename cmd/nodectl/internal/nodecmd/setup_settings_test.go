package nodecmd

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheDropInHasWhatTheNodeNeeds(t *testing.T) {
	s := setup{app: &cli.App{Getenv: func(string) string { return "/srv/hsm.conf" }}, cfg: settings.Config{
		Dir: "/srv/data", Socket: serviceSocket, Device: "soft:/srv/soft/a", PIDFile: "/srv/pid/a",
		AuditRequired: "file:/srv/audit/a,syslog:", Backups: settings.Backups{Dir: "/srv/backups"},
	}}
	want := `[Service]
ReadWritePaths="/srv/data"
ReadWritePaths="-/srv/backups"
ReadWritePaths="-/srv/pid"
ReadWritePaths="-/srv/soft"
ReadWritePaths="-/srv/audit"
Environment="SOFTHSM2_CONF=/srv/hsm.conf"
`
	if got := s.dropIn(); !strings.Contains(got, want) {
		t.Error(got)
	}
}

func TestPathsThatTheUnitHidesAreRefused(t *testing.T) {
	const unit = "PrivateTmp=yes\nProtectHome=yes\nBindPaths=/srv/b:/tmp/bound:rbind\n"
	for cfg, hidden := range map[*settings.Config]bool{
		{Backups: settings.Backups{Dir: "/var/tmp/backups"}}:                        true,
		{AuditRequired: "syslog:, file:/home/a/log"}:                                true,
		{Device: "pkcs11:serial=1?module-path=/lib/m.so&pin-source=file:/root/pin"}: true,
		{Dir: "/homes/tmp", AuditRequired: "https://home/tmp/a"}:                    false,
		{Dir: "/tmp/bound/a"}: false,
	} {
		s := setup{cfg: *cfg}
		if err := s.checkSandbox(unit); (err != nil) != hidden || s.checkSandbox("PrivateTmp=no\n") != nil {
			t.Errorf("%+v: %v", cfg, err)
		}
	}
}

func TestTransitIsCarriedOverToTheNewAddress(t *testing.T) {
	s := setup{settingsFrom: filepath.Join(t.TempDir(), "a.yaml"), cfg: settings.Config{Listen: "d:7400"}}
	for theirs, want := range map[string]string{"a:8200": "d:8200", ":8200": ":8200", "[::1]:8200": "[::1]:8200"} {
		if err := os.WriteFile(s.settingsFrom, fmt.Appendf(nil, "listen: a:1\ntransit-listen: %q", theirs), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := s.readTemplate(t.Context()); got["transit-listen"] != want {
			t.Errorf("%s: %v, %v", theirs, got, err)
		}
	}
}

func TestEverySettingIsCopiedOrListed(t *testing.T) {
	const value = "127.0.0.1:0"
	for i, setting := range new(settings.Config).Settings() {
		if setting.Scope == 0 {
			t.Errorf("%s has no scope", setting.Name)
		}
		var messages strings.Builder
		s, command := setup{app: &cli.App{Streams: cli.Streams{Err: &messages}}}, &cobra.Command{}
		s.cfg.RegisterFlags(command)
		other := map[string]string{setting.Name: value}
		// Value.Set does not mark the flag as changed.
		flag := command.Flags().Lookup(setting.Name)
		if err := flag.Value.Set(s.copiedSettings(other)[setting.EnvVar()]); err != nil {
			t.Fatal(err)
		}
		s.warnOfUncopiedSettings(command, other)
		copied, listed := s.cfg.Settings()[i].Value() == value, strings.Contains(messages.String(), setting.Name)
		if copied == listed || listed != (setting.Scope == settings.PerNode) {
			t.Errorf("%s: copied: %v, listed: %v", setting.Name, copied, listed)
		}
	}
}

func TestScratchInMemoryIsCopied(t *testing.T) {
	if copied := new(setup).copiedSettings(map[string]string{"scratch": "memory"}); copied["KEYCUSTODIAN_SCRATCH"] != "memory" {
		t.Errorf("copied %v", copied)
	}
}

func TestEverySettingIsComparedWithTheRunningNode(t *testing.T) {
	started := settings.Config{Name: "a"}
	for _, setting := range started.Settings() {
		var messages strings.Builder
		s, command := setup{app: &cli.App{Streams: cli.Streams{Err: &messages}}}, &cobra.Command{}
		s.cfg.RegisterFlags(command)
		s.cfg.Name = started.Name
		if err := command.Flags().Set(setting.Name, "edited"); err != nil {
			t.Fatal(err)
		}
		status := api.Status{Node: api.NodeStatus{SettingDigests: started.Digests()}}
		if setting.Name == "socket" { // another container reaches the same socket by another path
			if err := s.checkRunningSettings(status); err != nil || messages.Len() > 0 {
				t.Errorf("another path of the socket: %v, and the messages are %q", err, &messages)
			}
			continue
		}
		if err := s.checkRunningSettings(status); err == nil || !strings.HasSuffix(err.Error(), ": "+setting.Name) {
			t.Errorf("%s, at a waiting node: %v", setting.Name, err)
		}
		status.Cluster.ID = "c"
		if err := s.checkRunningSettings(status); err != nil || !strings.Contains(messages.String(), setting.Name) {
			t.Errorf("%s, at a member: %v, and the messages are %q", setting.Name, err, &messages)
		}
	}
}

func TestExtraListenersFollowListenVariable(t *testing.T) {
	getenv := func(name string) string { return map[string]string{"KEYCUSTODIAN_LISTEN": "d:7400"}[name] }
	s := setup{app: &cli.App{Getenv: getenv}, settingsFrom: filepath.Join(t.TempDir(), "a.yaml")}
	if err := os.WriteFile(s.settingsFrom, []byte("listen: a:1\ntransit-listen: a:8200"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := s.readTemplate(t.Context()); got["transit-listen"] != "d:8200" {
		t.Errorf("got %v, %v", got, err)
	}
}
