package devicecmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// This file has the parts of "nodectl device doctor" that concern the node that is installed on this machine.

// diagnoseInstalledNode checks the card readers, and the device in the installed node's configuration if that is
// hardware. It never sends a PIN, because the user has not named the device.
func (d *doctor) diagnoseInstalledNode(ctx context.Context) []Finding {
	findings := d.host.diagnose(ctx)
	values, err := d.host.readNodeConfig(ctx)
	uri := values["device"]
	switch module := drivers.ModuleOf(uri); {
	case err != nil:
		return append(findings, Finding{"device", VerdictUnchecked,
			"cannot read the node's configuration: " + err.Error(),
			"run as root: nodectl device doctor --config " + settings.ServiceConfig})
	case uri == "" || devicekind.OfURI(uri).Software: // opening a software device requires the node's seal secret
		return append(findings, Finding{"device", VerdictUnchecked,
			"no device was specified, and " + settings.ServiceConfig + " names no card or token", specifyDeviceHint})
	case module != "":
		// Most modules need no card reader. If this one does, the check of its tokens fails.
		for i := range findings {
			if findings[i].Verdict == VerdictBroken {
				findings[i].Verdict = VerdictWarning
			}
		}
		findings = append(findings, d.host.diagnoseModule(ctx, module)...)
	}
	d.local.cfg.Device, d.local.cfg.Dir = uri, cmp.Or(values["dir"], settings.DefaultDir)
	d.local.cfg.Socket = cmp.Or(values["socket"], filepath.Join(d.local.cfg.Dir, "socket"))
	return append(findings, d.local.diagnose(ctx, false /* tryDefault */)...)
}

// diagnoseThroughNode queries the configured node about a device that cannot be opened because it is in use. It
// reports false unless that node responds, and is the one that uses the device.
func (l *Local) diagnoseThroughNode(ctx context.Context) (finding Finding, ok bool) {
	node, err := client.New(client.Config{Addresses: []string{"unix:" + l.cfg.Socket}})
	if err != nil {
		return Finding{}, false
	}
	defer node.Close()
	device, err := node.DeviceInfo(ctx, api.DeviceQuery{})
	if err != nil || device.Serial == "" || !strings.Contains(l.cfg.Device, device.Serial) {
		return Finding{}, false
	}
	finding = Finding{"device", VerdictOK,
		fmt.Sprintf("%s %s is in use by the node, which reports it as %s", device.Kind, device.Serial, device.State), ""}
	if device.State == "gone" {
		finding.Verdict = VerdictBroken
		finding.Fix = "unplug the device and plug it in again; if it is dead, replace it (docs/repair/repair-device.md)"
	} else if device.State != string(hsm.Ready) {
		finding.Verdict = VerdictWarning
		finding.Fix = "nodectl --addr " + words.ShellQuote("unix:"+l.cfg.Socket) + " cluster diagnose"
	}
	if device.Why != "" {
		finding.What += ": " + device.Why
	}
	return finding, true
}

// readNodeConfig returns the values in the installed node's configuration file, or none if the file does not exist.
func (s HostEnv) readNodeConfig(ctx context.Context) (map[string]string, error) {
	path := s.Path(settings.ServiceConfig)
	if !exists(path) {
		return nil, nil
	}
	content, err := usage.ReadFile(ctx, path, settings.MaxFile, "" /* hint */)
	if err != nil {
		return nil, err
	}
	return new(settings.Config).Parse(content)
}

// concernsInstalledNode reports whether the command should run as the installed node's user. Root would hide the most
// common faults, because polkit and file permissions never refuse it. nodeDevice is the node's device setting.
func (d *doctor) concernsInstalledNode(nodeDevice string) bool {
	switch {
	case d.local.cfg.Device != "" || d.module != "":
		return false
	case d.local.configPath == "":
		return true
	case d.local.configPath != settings.ServiceConfig:
		return false
	case d.tryDefault: // the record of rejected PINs is in the caller's home directory
		return false
	}
	// The seal secret of a software device may come from the caller's terminal or file descriptors.
	return nodeDevice != "" && !devicekind.OfURI(nodeDevice).Software
}

// diagnoseAsNode runs the command in a process of the node's user, and returns its findings. It reports false if the
// caller must run the checks itself. timeout is the value of --timeout.
func (d *doctor) diagnoseAsNode(ctx context.Context, timeout string) (findings []Finding, ok bool) {
	config, _ := d.host.readNodeConfig(ctx) // the checks report a file that cannot be read
	if d.host.RunAsNode == nil || !d.concernsInstalledNode(config["device"]) {
		return nil, false
	}
	app := d.local.App
	args := []string{"device", "doctor", "--output", "json", "--timeout", timeout}
	switch {
	case config["device"] != "" && settings.HasOnlyCards(config):
		// Until "nodectl node setup" has run, the file is incomplete, and only root can read it.
		args = append(args, "--device", config["device"])
	case d.local.configPath != "":
		args = append(args, "--config", d.local.configPath)
	}
	out, err := d.host.RunAsNode(ctx, args...)
	if errors.Is(err, errCannotSwitchUser) {
		return nil, false
	}
	// The process exits with a failure if a check is broken, so its output decides whether it worked.
	if jsonErr := json.Unmarshal(out, &findings); jsonErr != nil {
		app.Infof("warning: cannot run the checks as the node's user %s, so they run as root: %v",
			settings.ServiceName, cmp.Or(err, jsonErr))
		return nil, false
	}
	app.Infof("checked as the node's user, %s", settings.ServiceName)
	return findings, true
}

var errCannotSwitchUser = errors.New("the caller is not root, or the node's user does not exist")

// runAsNode runs nodectl as the installed node's user, without a controlling terminal, and returns its stdout.
func runAsNode(ctx context.Context, args ...string) ([]byte, error) {
	credential, err := settings.ServiceCredential()
	if err != nil {
		return nil, fmt.Errorf("cannot look up the user: %w", err)
	}
	if credential == nil {
		return nil, errCannotSwitchUser
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	c := exec.CommandContext(ctx, self, args...)
	c.Dir, c.SysProcAttr = "/", &syscall.SysProcAttr{Credential: credential, Setsid: true}
	return c.Output()
}
