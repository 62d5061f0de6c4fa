package daemon

import (
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
)

// The check refuses what a start refuses, or survives without doing its work, and creates nothing.
func TestTheCheckPassesOnlyWhatWorks(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	defer taken.Close()
	for name, c := range map[string]struct {
		change func(cfg *settings.Config, file string)
		says   string
		starts bool
	}{
		"a port in use":        {func(c *settings.Config, _ string) { c.Listen = taken.Addr().String() }, "in use", false},
		"an address on port 0": {func(c *settings.Config, _ string) { c.Advertise = "" }, "other nodes cannot connect", false},
		"a data folder":        {func(c *settings.Config, file string) { c.Dir = file + "/data" }, "not a directory", false},
		"a socket's folder":    {func(c *settings.Config, file string) { c.Socket = file + "-none/socket" }, "socket", false},
		"a file as socket":     {func(c *settings.Config, file string) { c.Socket = file }, "not a socket", false},
		"a PID file":           {func(c *settings.Config, file string) { c.PIDFile = file + "/pid" }, "pid-file", false},
		"a device's folder":    {func(c *settings.Config, file string) { c.Device = "soft:" + file + "-none/device" }, "device", false},
		"a seal file":          {func(c *settings.Config, file string) { c.SealSource += "-none" }, "seal-source", true},
		"a backup folder":      {func(c *settings.Config, file string) { c.Backups.Dir = file }, "backup-dir", true},
		"a required sink":      {func(c *settings.Config, file string) { c.AuditRequired = "file:" + file + "-none/audit" }, "audit sink", true},
	} {
		t.Run(name, func(t *testing.T) {
			cfg, file := goodConfig(t)
			c.change(cfg, file)
			if err := quietCheck(t, cfg); err == nil || !strings.Contains(err.Error(), c.says) {
				t.Errorf("the check: %v", err)
			}
			if _, err := os.Stat(cfg.Dir); err == nil {
				t.Error("the check made the data folder")
			}
			n, err := Start(t.Context(), cfg, slog.New(slog.DiscardHandler))
			if err == nil {
				must(t, n.Close(t.Context()))
			}
			if (err == nil) != c.starts {
				t.Errorf("the start: %v", err)
			}
		})
	}
}

func TestTheCheckReadsTheDataFolder(t *testing.T) {
	cfg, seal := goodConfig(t)
	must(t, quietCheck(t, cfg))
	n, err := Start(t.Context(), cfg, slog.New(slog.DiscardHandler))
	must(t, err)
	if err := quietCheck(t, cfg); err != nil {
		t.Errorf("while the node runs: %v", err)
	}
	must(t, n.Close(t.Context()))
	must(t, quietCheck(t, cfg))
	for _, damage := range []struct{ path, content, says string }{
		{seal, strings.Repeat("b7", 32), "the seal secret is wrong"},
		{filepath.Join(cfg.Dir, "identity"), "{", "damaged"},
		{filepath.Join(cfg.Dir, "removed"), "7", "removed"},
	} {
		must(t, os.WriteFile(damage.path, []byte(damage.content), 0o600))
		if err := quietCheck(t, cfg); err == nil || !strings.Contains(err.Error(), damage.says) {
			t.Errorf("%s: %v", damage.path, err)
		}
	}
}

// goodConfig returns a configuration that works, and the file of its seal secret.
func goodConfig(t *testing.T) (*settings.Config, string) {
	root, err := os.MkdirTemp("", "check") // short enough for a socket
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(root) })
	seal, dir := filepath.Join(root, "seal"), filepath.Join(root, "data")
	must(t, os.WriteFile(seal, []byte(strings.Repeat("a5", 32)), 0o600))
	return &settings.Config{
		Name: "a", Dir: dir, Listen: "127.0.0.1:0", Advertise: "127.0.0.1:7400", Socket: dir + "/socket",
		Device: "soft:" + dir + "/device", SealSource: "file:" + seal,
	}, seal
}

func quietCheck(t *testing.T, cfg *settings.Config) error {
	return Check(t.Context(), cfg, func(string, ...any) {})
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestAScratchURIThatCannotWorkIsRefused(t *testing.T) {
	const card, token, pins = "smartcard-hsm:serial=", "pkcs11:serial=", "?pin-source=file:p&so-pin-source=file:s"
	for _, c := range []struct{ device, scratch, says string }{
		{card + "12", card + "1" + pins, "<nil>"},
		{token + "1", card + "2" + pins, "<nil>"},
		{"soft:a", "soft:b", "<nil>"},
		{card + "1", card + "1" + pins, "own device"},
		{card + "1", card + "2?pin-source=file:p", "so-pin-source"},
		{card + "1", token + "2" + pins, "memory"},
		{token + "1", "soft:b", "memory"},
	} {
		if err := checkScratchURI(c.device, c.scratch); !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestARunningNodeFindsWhatTheCheckFinds(t *testing.T) {
	for name, c := range map[string]struct {
		remove, edit, says string
		fatal              bool
	}{
		"nothing":                {},
		"a sink's directory":     {remove: "audit", says: "audit sink", fatal: true},
		"the device's directory": {remove: "usb", says: "device", fatal: true},
		"the configuration":      {remove: "config.yaml", says: "config.yaml", fatal: true},
		"an unknown setting":     {edit: "colour: red", says: "colour", fatal: true},
		"a new certificate":      {edit: "api-cert: /none\napi-cert-key: /none", says: "api-cert", fatal: true},
		"a new CA file":          {edit: "jwks-hosts: example.org\njwks-ca: /none", says: "jwks-ca"},
		"the seal secret, which the node checks itself": {remove: "seal"},
	} {
		t.Run(name, func(t *testing.T) {
			good, seal := goodConfig(t)
			root := filepath.Dir(seal)
			must(t, os.Mkdir(root+"/audit", 0o700))
			must(t, os.Mkdir(root+"/usb", 0o700))
			content := fmt.Sprintf("dir: %s\nlisten: %s\nadvertise: %s\nseal-source: %s\n"+
				"device: soft:%s/usb/device\naudit-required: file:%[5]s/audit/log\n",
				good.Dir, good.Listen, good.Advertise, good.SealSource, root)
			must(t, os.WriteFile(root+"/config.yaml", []byte(content), 0o600))
			cfg := new(settings.Config)
			must(t, cfg.Load(t.Context(), &cobra.Command{}, func(string) string { return "" }, root+"/config.yaml"))
			n, err := Start(t.Context(), cfg, slog.New(slog.DiscardHandler))
			must(t, err)
			defer n.Close(t.Context())

			must(t, os.WriteFile(root+"/config.yaml", []byte(content+c.edit), 0o600))
			if c.remove != "" {
				must(t, os.RemoveAll(filepath.Join(root, c.remove)))
			}
			problems, fatal := checkRestart(t.Context(), cfg)
			if !strings.Contains(fmt.Sprint(problems), c.says) || (problems == nil) != (c.says == "") || fatal != c.fatal {
				t.Errorf("got %v, and fatal = %v", problems, fatal)
			}
		})
	}
}
