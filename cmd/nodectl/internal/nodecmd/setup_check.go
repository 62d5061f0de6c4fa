package nodecmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
)

// checkMachine returns the first problem that would prevent the node from working. It leaves no files behind.
//
// seal specifies where the seal secret, which encrypts the node's secrets on disk, is about to be written.
//
// If the machine already holds data that is encrypted with that secret (see hasSealedData), the set-up is being
// repeated for an existing node. The checks of a new node's hardware are then skipped, unless its devices change.
func (s *setup) checkMachine(ctx context.Context, seal sealPlan) error {
	if err := s.service.checkInstalled(ctx); err != nil {
		return err
	}
	if s.service.systemd {
		// The unit's sandbox must not hide any configured path from the node.
		unit, err := commandOutput(exec.CommandContext(ctx, "systemctl", "show", serviceName,
			"--property=PrivateTmp,ProtectHome,BindPaths,BindReadOnlyPaths"))
		if err == nil {
			err = s.checkSandbox(string(unit))
		}
		if err != nil && (!s.hasSealedData() || s.update != nil) {
			return err
		} else if err != nil { // an existing node may be a member, and must still start
			s.app.Infof("warning: %v; setup continues, but check that the service can access its configured paths", err)
		}
	}

	if seal.writeCopy {
		if err := s.checkPrivateDir(s.sealCopyDir, false /* ownedByNode */); err != nil {
			return err
		}
	}
	args := []string{"run", "--check"}
	if seal.writeFile {
		if err := s.checkPrivateDir(filepath.Dir(s.sealPath()), true /* ownedByNode */); err != nil {
			return err
		}
		args = append(args, "--seal-source", "prompt") // the seal file has not been written yet
	}
	if _, err := s.runAsNode(ctx, args...); err != nil {
		return err
	}

	s.warnIfCertificateOmitsAddress()
	if clockUnsynchronised() {
		s.app.Infof("warning: this machine's clock is not synchronised, " +
			"so approvals may expire at the wrong time: enable NTP")
	}
	hasNewDevice := !s.hasSealedData() || s.updates("device") || s.updates("scratch")
	if !hasNewDevice || devicekind.OfURI(s.cfg.Device).Software {
		return nil
	}
	return s.checkHardware(ctx)
}

// runAsNode runs a nodectl subcommand as the node's user and with the node's settings, and returns its JSON output.
// A failure that the subcommand reports on stderr is returned as the error, and the lines before it are printed.
func (s *setup) runAsNode(ctx context.Context, args ...string) ([]byte, error) {
	c, err := s.service.nodectlCommand(ctx, append(args, "--output", "json")...)
	if err != nil {
		return nil, err
	}
	for _, setting := range s.cfg.Settings() {
		c.Env = append(c.Environ(), setting.EnvVar()+"="+setting.Value())
	}
	// --device may name the scratch device. Clear the scratch setting, which must differ from the device setting.
	if slices.Contains(args, "--device") {
		c.Env = append(c.Env, "KEYCUSTODIAN_SCRATCH=")
	}

	var messages strings.Builder
	c.Stderr = &messages
	out, err := c.Output()
	for line := range strings.Lines(messages.String()) {
		var failure struct{ Message, Hint string }
		if err != nil && json.Unmarshal([]byte(line), &failure) == nil {
			return nil, cli.WithHint(failure.Hint, errors.New(failure.Message))
		}
		s.app.Infof("%s", strings.TrimSpace(line))
	}
	return out, err
}

// inspectDevice describes a card or PKCS #11 token. It sends no PIN, because a wrong one would use up an attempt.
func (s *setup) inspectDevice(ctx context.Context, uri string) (info devicecmd.DeviceSummary, err error) {
	out, err := s.runAsNode(ctx, "device", "info", "--device", uri)
	if err != nil {
		return info, err
	}
	err = json.Unmarshal(out, &info)
	return info, err
}

// checkHardware checks a new node's card or PKCS #11 token, its scratch device and the source of its SO-PIN.
func (s *setup) checkHardware(ctx context.Context) error {
	info, err := s.inspectDevice(ctx, s.cfg.Device)
	if err != nil {
		return err
	}
	if err := s.checkUnused(info.Serial, info.State == string(hsm.Ready), len(info.Objects)); err != nil {
		return err
	}
	if err := info.CheckUsable(); err != nil {
		return err
	}
	isPKCS11 := devicekind.Named(info.Kind).Module
	if isPKCS11 && !strings.Contains(s.cfg.Device, "serial=") {
		return usage.Errorf("the --device URI must identify the token with serial=%s, "+
			"because its label changes when the DKEK is loaded", info.Serial)
	}
	// A card generates keys only with an enrolment, the file that nodectl device enroll writes.
	if !isPKCS11 && s.deviceParameter("enrolment") == "" {
		return cli.WithHint(
			"run nodectl device enroll, and add enrolment=FILE to the --device URI; for a blank card, run "+
				"nodectl device enroll --blank, and omit --device (see docs/tasks/smartcard-hsm.md)",
			errors.New("the card has no enrolment file, which is required to generate keys"))
	}
	if err := s.checkScratch(ctx, info.Serial); err != nil {
		return cli.WithHint(daemon.ScratchHint, fmt.Errorf("cannot use the scratch device: %w", err))
	}
	return s.checkSOPIN(ctx)
}

// checkScratch rejects a scratch device (the spare in which shares are verified) that the node would refuse to use.
// An unreachable device causes only a warning, because several nodes may take turns with one device.
func (s *setup) checkScratch(ctx context.Context, ownSerial string) error {
	if s.cfg.Scratch == "" {
		s.app.Infof("warning: without --scratch this node has no spare device in which to verify DKEK shares, "+
			"so a reshare or node replacement cannot finish: prepare a spare, or repeat this command with "+
			"--scratch memory; %s", daemon.ScratchHint)
	}
	if !s.cfg.HasScratchDevice() {
		return nil
	}
	switch info, err := s.inspectDevice(ctx, s.cfg.Scratch); {
	case err != nil:
		s.app.Infof("warning: could not check the scratch device: %v; "+
			"setup continues, but the node needs that device for a reshare or node replacement", err)
	case info.Serial == ownSerial:
		return errors.New("it is the node's own device, and --scratch must specify a spare one")
	case info.IsStateHidden():
		// Set-up sends no PIN. The node logs in, and checks the state and the label before it erases the device.
		s.app.Infof("warning: scratch device %s shows its state only after a login, and the node will use it only if "+
			"it is blank or has the label %q: check that with nodectl dkek drill", info.Serial, node.ScratchLabel)
	case info.State != string(hsm.Blank) && info.Label != node.ScratchLabel:
		// The node erases its scratch device, so it accepts only one that is blank or labelled for that purpose.
		return fmt.Errorf("%s must be blank or have the label %q, because the node will erase it",
			info.Serial, node.ScratchLabel)
	}
	return nil
}

// checkUnused rejects a device that would lose objects or its DKEK (device key encryption key) when the cluster
// initialises it. With --adopt the contents are preserved, and the device must have a DKEK instead.
func (s *setup) checkUnused(serial string, hasDKEK bool, objects int) error {
	if s.request.Adopt && !hasDKEK {
		return cli.WithHint("see docs/tasks/existing-card.md; for a blank device, omit --adopt",
			fmt.Errorf("cannot adopt device %s: it has no complete DKEK loaded from share files, "+
				"so its keys cannot be exported", serial))
	}
	// initialised=yes marks a PKCS #11 token that its owner initialises. The cluster leaves existing objects in it.
	inUse := hasDKEK || (objects > 0 && s.deviceParameter("initialised") != "yes")
	if !s.request.Adopt && inUse {
		uri := strings.ReplaceAll(cmp.Or(drivers.Redact(s.cfg.Device), "URI"), "'", `'\''`)
		keepAdvice := "to keep a card's DKEK and keys, add --adopt (see docs/tasks/existing-card.md). "
		if s.request.Cluster != "" { // only a new cluster can adopt a card
			keepAdvice = "to keep a card's keys, give this node another device. If the card has the cluster's DKEK, " +
				"you can import its keys with nodectl key import (see docs/tasks/key-import.md). "
		}
		return cli.WithHint(keepAdvice+
			"If the device contains nothing that you need, erase it while no node is running, and repeat node setup. "+
			"You do not need the temporary DKEK from its enrolment. The enrolment remains "+
			"valid. To erase it: nodectl device init --device "+words.ShellQuote(uri),
			fmt.Errorf("device %s is not blank: it contains keys or a DKEK", serial))
	}
	return nil
}

// needsSOPIN reports whether the user must supply the security officer's PIN, which initialises the device.
func (s *setup) needsSOPIN() bool {
	return !devicekind.OfURI(s.cfg.Device).Software && !s.request.Adopt &&
		s.deviceParameter("so-pin-source") == "" && s.deviceParameter("initialised") != "yes"
}

// checkSOPIN checks that the SO-PIN will be available if it is needed. It does not consume a single-use source.
func (s *setup) checkSOPIN(ctx context.Context) error {
	if !s.needsSOPIN() {
		return nil
	}
	if s.soPINSource == "prompt" && !s.app.IsInteractive() {
		return usage.Errorf("cannot prompt for the device's SO-PIN without a terminal: pass --so-pin-source")
	}
	source, err := secret.ParseSource(s.soPINSource, "SO-PIN")
	if err == nil && daemon.IsRereadableSource(s.soPINSource) {
		var soPIN *secret.Bytes
		soPIN, err = source(ctx)
		soPIN.Wipe()
	}
	if err != nil {
		return cli.WithSourceHint(s.soPINSource, err)
	}
	return nil
}

// deviceParameter returns a query parameter of the device URI, or "" if it is absent.
func (s *setup) deviceParameter(name string) string {
	_, query, _ := strings.Cut(s.cfg.Device, "?")
	values, _ := url.ParseQuery(query) // the drivers report a malformed query
	return values.Get(name)
}
