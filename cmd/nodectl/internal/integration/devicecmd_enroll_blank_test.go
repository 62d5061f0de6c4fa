package integration_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node"
)

const cardURI = "smartcard-hsm:serial="

// cardHost is a machine with emulated cards, on which nodectl device enroll --blank runs.
type cardHost struct {
	*ward
	config, soPINFile string
	cardDirs          map[string]string // by serial number
	wrap              func(hsm.Device) hsm.Device
	interrupt         context.CancelFunc // acts like Ctrl-C on the running command
}

func newCardHost(t *testing.T) *cardHost {
	h := &cardHost{ward: newWard(t), cardDirs: map[string]string{}, wrap: func(d hsm.Device) hsm.Device { return d }}
	h.config, h.soPINFile = filepath.Join(h.dir, "config.yaml"), filepath.Join(proctest.Stick(t), "so-pin")
	h.opener = func(ctx context.Context, uri string, seal *hsm.Secret, enrols bool) (hsm.Token, error) {
		serial, query, _ := strings.Cut(strings.TrimPrefix(uri, cardURI), "?")
		token, err := proctest.OpenDevice(ctx, "card:"+h.cardDirs[serial]+"?"+query, seal, enrols)
		token.Device = h.wrap(token.Device)
		return token, err
	}
	return h
}

func (h *cardHost) must(err error) {
	h.Helper()
	if err != nil {
		h.Fatal(err)
	}
}

func (h *cardHost) plug() (serial string) {
	dir := h.TempDir()
	card, err := applet.Open(applet.Options{Dir: dir})
	h.must(err)
	defer card.Close()
	h.cardDirs[card.Serial()] = dir
	return card.Serial()
}

// nodectl runs a command, checks that it succeeds or fails as specified, and returns stdout and stderr.
func (h *cardHost) nodectl(succeeds bool, args ...string) (stdout, stderr string) {
	h.Helper()
	host := devicecmd.HostEnv{Readers: func(context.Context) (readers []devicecmd.Reader, _ error) {
		for serial := range h.cardDirs {
			readers = append(readers, devicecmd.Reader{Card: devicecmd.SmartCardHSM, Serial: serial})
		}
		return readers, nil
	}}
	var out, messages bytes.Buffer
	a := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &messages}, Devices: h.opener,
		Getenv:   func(name string) string { return map[string]string{"XDG_STATE_HOME": h.dir}[name] },
		Commands: commands(&host),
	}
	var ctx context.Context
	ctx, h.interrupt = context.WithCancel(h.Context())
	if code := a.Run(ctx, args); (code == 0) != succeeds {
		h.Fatalf("%s: exit code %d\n%s", args, code, &messages)
	}
	return out.String(), messages.String()
}

func (h *cardHost) enrolArgs(more ...string) []string {
	return append([]string{"device", "enroll", "--blank", "--types", "ecdsa-p256", "--config", h.config,
		"--so-pin-source", "file:" + h.soPINFile}, more...)
}

func (h *cardHost) enrol(more ...string) string {
	h.Helper()
	stdout, stderr := h.nodectl(true, h.enrolArgs(more...)...)
	return stdout + stderr
}

func (h *cardHost) refuses(want string, more ...string) {
	h.Helper()
	if _, stderr := h.nodectl(false, h.enrolArgs(more...)...); !strings.Contains(stderr, want) {
		h.Errorf("%s: no %q in\n%s", more, want, stderr)
	}
}

func (h *cardHost) read(path string) string {
	h.Helper()
	content, err := os.ReadFile(path)
	h.must(err)
	return string(content)
}

func (h *cardHost) inspect(serial string) devicecmd.DeviceSummary {
	h.Helper()
	token, err := proctest.OpenDevice(h.Context(), "card:"+h.cardDirs[serial], nil, false)
	h.must(err)
	defer token.Close()
	card, err := devicecmd.Inspect(h.Context(), token)
	h.must(err)
	return card
}

// checkReady checks that the card is empty, has lost no try, is configured, and accepts the stored PINs.
func (h *cardHost) checkReady(role, serial, soPINFile string) {
	h.Helper()
	card := h.inspect(serial)
	if card.State != string(hsm.SharesMissing) || len(card.Objects) != 0 || card.UserTries != 3 || card.SOTries != 15 {
		h.Errorf("the card is not ready: %+v", card)
	}
	pin := "file:" + filepath.Join(h.dir, role+"-"+serial+".pin")
	if config := h.read(h.config); !strings.Contains(config, role+": "+cardURI+serial+"?pin-source="+pin+"&") {
		h.Errorf("the card is not configured:\n%s", config)
	}
	h.nodectl(true, "device", "objects", "--device", cardURI+serial, "--pin-source", pin)
	h.nodectl(true, "device", "init", "--device", cardURI+serial, "--pin-source", pin,
		"--so-pin-source", "file:"+soPINFile, "--yes", serial)
}

func TestBlankPreparesBothCardsOfANewNode(t *testing.T) {
	h := newCardHost(t)
	h.refuses("no blank card")
	first, second := h.plug(), h.plug()
	h.refuses("--device " + cardURI + second)

	output := h.enrol("--device", cardURI+first)
	h.checkReady("device", first, h.soPINFile)
	for _, path := range []string{h.soPINFile, filepath.Join(h.dir, "device-"+first+".pin")} {
		if info, _ := os.Stat(path); info.Mode() != 0o600 || strings.Contains(output, h.read(path)) {
			t.Errorf("%s has mode %v, or its content is in\n%s", path, info.Mode(), output)
		}
	}
	if !strings.HasSuffix(output, " --so-pin-source file:"+h.soPINFile+"\n") {
		t.Errorf("the output does not end with node setup:\n%s", output)
	}
	h.enrol()
	if state := h.inspect(second).State; state != string(hsm.Blank) {
		t.Fatalf("the repeated command left the other card %s", state)
	}

	h.refuses("is the device in", "--blank=scratch", "--device", cardURI+first, "--yes", first)
	stdout, _ := h.nodectl(true, "device", "enroll", "--blank=scratch", "--types", "ecdsa-p256", "--config", h.config,
		"-o", "json")
	var result struct{ URI string }
	h.must(json.Unmarshal([]byte(stdout), &result))
	soPINFile := filepath.Join(h.dir, "scratch-"+second+".so-pin")
	if !strings.Contains(result.URI, "&so-pin-source=file:"+soPINFile) || h.inspect(second).Label != node.ScratchLabel {
		t.Errorf("URI %s, card %+v", result.URI, h.inspect(second))
	}
	h.checkReady("scratch", second, soPINFile)
	h.checkReady("device", first, h.soPINFile)
}

func TestBlankReplacesAMembersCard(t *testing.T) {
	h := newCardHost(t)
	old := h.plug()
	h.enrol()
	h.nodectl(true, "device", "enroll", "--scratch", "--types", "ecdsa-p256", "--out", filepath.Join(h.dir, "unused"),
		"--device", cardURI+old, "--pin-source", "file:"+filepath.Join(h.dir, "device-"+old+".pin")) // loads a DKEK
	others := "# the second node\nname: b # of three\ndir: " + h.dir + "\n"
	h.must(os.WriteFile(h.config, []byte(others+h.read(h.config)), 0))
	h.must(os.Chmod(h.config, 0o660))
	h.must(os.WriteFile(filepath.Join(h.dir, "pins"), nil, 0o600))

	h.refuses("no blank card")
	h.refuses("is named in", "--device", cardURI+old)
	replacement := h.plug()
	h.soPINFile += "-2"
	h.refuses("pass --blank=scratch") // the old card is still plugged in
	output := h.enrol("--device", cardURI+replacement)
	for _, want := range []string{"device replace --node b ", "restore the previous setting: device: " + cardURI + old} {
		if !strings.Contains(output, want) {
			t.Errorf("no %q in\n%s", want, output)
		}
	}
	h.checkReady("device", replacement, h.soPINFile)
	if info, _ := os.Stat(h.config); info.Mode() != 0o660 || !strings.HasPrefix(h.read(h.config), others) {
		t.Errorf("the configuration has mode %v and content\n%s", info.Mode(), h.read(h.config))
	}
	h.refuses("no blank card", "--blank=scratch")
	if state := h.inspect(old).State; state != string(hsm.Ready) {
		t.Errorf("the old card is %s", state)
	}
}

func TestBlankWithoutAConfigurationPrintsTheURI(t *testing.T) {
	h := newCardHost(t)
	serial := h.plug()
	t.Chdir(h.dir)
	h.must(os.Symlink(filepath.Dir(h.soPINFile), "usb"))
	stdout, _ := h.nodectl(true, "device", "enroll", "--blank", "--types", "ecdsa-p256", "--out", "a&b.json",
		"--so-pin-source", "file:usb/so-pin", "--device", cardURI+serial+"?timeout=90s", "-o", "json")
	var result struct{ URI string }
	h.must(json.Unmarshal([]byte(stdout), &result))
	want := fmt.Sprintf("%s%s?pin-source=file:%[3]s/device-%[2]s.pin&enrolment=%[3]s/a%%26b.json&timeout=90s",
		cardURI, serial, h.dir)
	if result.URI != want {
		t.Errorf("URI %s, want %s", result.URI, want)
	}
}

func TestBlankGivesTheFilesToTheNodesUser(t *testing.T) {
	testtier.Root(t)
	const nodeUser = 7400
	h, dataDir := newCardHost(t), t.TempDir()
	h.must(os.WriteFile(h.config, []byte("dir: "+dataDir+"\n"), 0o640))
	h.must(errors.Join(os.Chown(dataDir, nodeUser, 0), os.Chown(h.config, 0, nodeUser)))
	prefix := filepath.Join(h.dir, "device-"+h.plug())
	h.enrol()
	for path, want := range map[string]atomicfile.Owner{
		prefix + ".pin": {User: nodeUser}, prefix + ".json": {User: nodeUser},
		h.config: {Group: nodeUser}, h.soPINFile: {},
	} {
		info, err := os.Stat(path)
		h.must(err)
		if owner := atomicfile.OwnerOf(info); owner != want {
			t.Errorf("%s belongs to %+v, want %+v", path, owner, want)
		}
	}
}

func TestOutIsRequiredWithoutBlank(t *testing.T) {
	code, output := newWard(t).run("device", "enroll", "--device", "card:"+t.TempDir())
	if code != 2 || !strings.Contains(output, "hint: see nodectl device enroll --help") {
		t.Errorf("exit code %d, want 2 and a hint:\n%s", code, output)
	}
}

// pulledCard fails from its nth initialisation on. If executes is set, only the response is lost.
type pulledCard struct {
	hsm.Device
	n        int
	executes bool
}

func (d *pulledCard) Peek(ctx context.Context) ([]hsm.Object, error) {
	return d.Device.(hsm.Peeker).Peek(ctx)
}

func (d *pulledCard) Initialise(ctx context.Context, options hsm.InitOptions) error {
	if d.n--; d.n > 0 {
		return d.Device.Initialise(ctx, options)
	}
	if d.executes {
		d.Device.Initialise(ctx, options)
	}
	return context.Canceled
}

func TestBlankCompletesAnInterruptedRun(t *testing.T) {
	for _, fault := range []pulledCard{{n: 1}, {n: 1, executes: true}, {n: 2}, {n: 2, executes: true}} {
		h := newCardHost(t)
		serial, intact := h.plug(), h.wrap
		h.wrap = func(d hsm.Device) hsm.Device { return &pulledCard{d, fault.n, fault.executes} }
		h.refuses("repeat the command with --device '" + cardURI + serial)
		soPIN := h.read(h.soPINFile)
		if !cli.IsMissingOrEmpty(h.config) {
			t.Errorf("%+v: an unfinished card was configured", fault)
		}

		h.wrap = intact
		if isBlank := fault.n == 1 && !fault.executes; !isBlank {
			h.refuses("no blank card")
			h.refuses("--yes "+serial, "--device", cardURI+serial)
		}
		h.enrol("--device", cardURI+serial, "--yes", serial)
		h.checkReady("device", serial, h.soPINFile)
		if h.read(h.soPINFile) != soPIN {
			t.Errorf("%+v: the SO-PIN was overwritten", fault)
		}
	}
}

// interruptedCard calls interrupt when the key tests load their DKEK.
type interruptedCard struct {
	hsm.Device
	interrupt func()
}

func (d interruptedCard) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	d.interrupt()
	return d.Device.ImportShare(ctx, share)
}

func TestBlankAcceptsTheSOPINAfterCtrlC(t *testing.T) {
	h := newCardHost(t)
	serial, intact := h.plug(), h.wrap
	h.wrap = func(d hsm.Device) hsm.Device { return interruptedCard{d, h.interrupt} }
	if _, stderr := h.nodectl(false, h.enrolArgs()...); strings.Count(stderr, "context canceled") != 1 {
		t.Errorf("the interruption is not reported exactly once:\n%s", stderr)
	}
	h.wrap = intact
	h.enrol("--device", cardURI+serial, "--yes", serial)
	h.checkReady("device", serial, h.soPINFile)
}

func TestAnInterruptedCommandDoesNotBlameTheDevice(t *testing.T) {
	h := newCardHost(t)
	h.wrap = func(d hsm.Device) hsm.Device { return &pulledCard{Device: d} }
	_, stderr := h.nodectl(false, "device", "init", "--device", cardURI+h.plug(),
		"--pin-source", h.source("pin"), "--so-pin-source", h.source("so"))
	if !strings.Contains(stderr, "hint: the command was interrupted") {
		t.Errorf("wrong hint:\n%s", stderr)
	}
}

func TestBlankNoticesAnUnmountedDisk(t *testing.T) {
	h := newCardHost(t)
	h.plug()
	h.enrol()
	h.must(os.Remove(h.soPINFile)) // as if a disk were now mounted over the file
	h.refuses("beneath the mount point")
}

func TestBlankLeavesASpareCardAlone(t *testing.T) {
	h := newCardHost(t)
	spare := h.plug()
	h.enrol()
	h.must(os.Remove(h.config))
	h.refuses("no blank card", "--so-pin-source", h.source("other-so"))
	h.refuses("--yes "+spare, "--so-pin-source", h.source("other-so"), "--device", cardURI+spare)
	if tries := h.inspect(spare).SOTries; tries != 15 {
		t.Errorf("%d SO-PIN tries are left, want 15", tries)
	}
}

func TestBlankGuardsAUsedCard(t *testing.T) {
	h := newCardHost(t)
	serial := h.plug()
	card, err := applet.Open(applet.Options{Dir: h.cardDirs[serial]})
	h.must(err)
	device, err := smartcard.Open(t.Context(), proctest.CardReader{Card: card}, smartcard.Options{})
	h.must(err)
	h.must(device.Initialise(t.Context(), hsm.InitOptions{
		PIN: hsm.NewSecret([]byte("271828")), SOPIN: hsm.NewSecret([]byte(hsm.DefaultSOPIN)), Shares: 1}))
	h.must(device.Close())
	chosen := []string{"--device", cardURI + serial, "--yes", serial}

	h.refuses("no blank card")
	h.refuses("current SO-PIN", chosen...)
	h.must(os.WriteFile(h.soPINFile, []byte(hsm.DefaultSOPIN), 0o600))
	h.must(os.Chmod(h.soPINFile, 0o644))
	h.refuses("chmod", chosen[:2]...) // before the confirmation
	h.must(os.Chmod(h.soPINFile, 0o600))
	h.refuses("not done without --yes", chosen[:2]...)
	h.refuses("--new-so-pin-source", chosen...)
	h.nodectl(true, append([]string{"device", "init", "--pin-source", h.source("pin"),
		"--so-pin-source", "file:" + h.soPINFile, "--new-so-pin-source", h.source("so")}, chosen...)...)

	for range 2 {
		h.nodectl(false, h.enrolArgs(append(chosen, "--so-pin-source", h.source("other-so"))...)...)
	}
	if tries := h.inspect(serial).SOTries; tries != 14 {
		t.Errorf("%d tries are left after the same wrong SO-PIN twice, want 14", tries)
	}
	h.refuses("no blank card") // although the failed attempts have left a PIN file
	h.enrol(append(chosen, "--so-pin-source", h.source("so"))...)
}

func TestBlankFailsBeforeItChangesTheCard(t *testing.T) {
	h := newCardHost(t)
	serial := h.plug()
	h.refuses("pkcs11-token.md", "--device", "pkcs11:serial=1")
	h.refuses("--blank=scratch", "--scratch")
	h.refuses("--blank=scratch", "--blank=spare")
	h.refuses("--blank=scratch", "scratch")
	h.refuses("replace the placeholder", "--device", cardURI+"FILL-IN-SERIAL")
	h.refuses("away from the node", "--so-pin-source", "")
	h.refuses("cannot store the SO-PIN", "--so-pin-source", "file:"+h.soPINFile+"/absent/so-pin")
	mountPoint := t.TempDir()
	h.refuses("on this machine's own disk", "--so-pin-source", "file:"+mountPoint+"/so-pin")
	if written, err := os.ReadDir(mountPoint); err != nil || len(written) > 0 {
		t.Errorf("the bare mount point has %v: %v", written, err)
	}
	h.must(os.WriteFile(h.config, []byte("device: 'soft:/device'\n"), 0o600))
	h.refuses("without quotes")
	if state := h.inspect(serial).State; state != string(hsm.Blank) {
		t.Errorf("the card is %s", state)
	}
}
