package integration_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// patient is a machine for the doctor: a folder serves as its root.
type patient struct {
	*testing.T
	devicecmd.HostEnv
}

// healthy returns a machine on which everything is right, for a user who is not root.
func healthy(t *testing.T) *patient {
	t.Helper()
	root, err := os.MkdirTemp("", "d") // the path of a socket must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(root) })
	p := &patient{t, devicecmd.HostEnv{Root: root, Hardware: true, Uid: 1000, Getenv: func(string) string { return "" }}}
	p.Readers = func(context.Context) ([]devicecmd.Reader, error) {
		return []devicecmd.Reader{{Name: "Nitrokey 00", Card: devicecmd.SmartCardHSM, Serial: "DENK0100000"}}, nil
	}
	p.write("/usr/lib/pcsc/drivers/ifd-ccid.bundle/Contents", "")
	p.write("/usr/sbin/pcscd", "")
	p.write("/etc/opensc/opensc.conf", "app opensc-pkcs11 { pkcs11 { max_virtual_slots = 64; slots_per_card = 1; "+
		"lock_login = true; } }\napp default { framework pkcs15 { use_pin_caching = false; } }\n")
	p.write("/sys/bus/usb/devices/1-2/idVendor", "20a0\n")
	p.write("/sys/bus/usb/devices/1-2/idProduct", "4230\n")
	p.listen()
	return p
}

func (p *patient) write(path, content string) {
	p.Helper()
	if err := errors.Join(os.MkdirAll(filepath.Dir(p.Path(path)), 0o755), os.WriteFile(p.Path(path), []byte(content), 0o644)); err != nil {
		p.Fatal(err)
	}
}

func (p *patient) remove(path string) {
	p.Helper()
	if err := os.RemoveAll(p.Path(path)); err != nil {
		p.Fatal(err)
	}
}

// listen opens pcscd's socket.
func (p *patient) listen() net.Listener {
	p.Helper()
	if err := os.MkdirAll(p.Path("/run/pcscd"), 0o755); err != nil {
		p.Fatal(err)
	}
	l, err := net.Listen("unix", p.Path("/run/pcscd/pcscd.comm"))
	if err != nil {
		p.Fatal(err)
	}
	p.Cleanup(func() { l.Close() })
	return l
}

// examined returns the findings of device doctor.
func (p *patient) examined(args ...string) (findings map[string]devicecmd.Finding, code int, prose string) {
	p.Helper()
	var out, errs bytes.Buffer
	getenv := func(name string) string {
		if name == "XDG_STATE_HOME" {
			return filepath.Join(p.Root, "state")
		}
		return ""
	}
	a := &cli.App{
		Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &errs}, Getenv: getenv,
		Devices: proctest.OpenDevice, Commands: commands(&p.HostEnv),
	}
	code = a.Run(p.Context(), append([]string{"device", "doctor", "-o", "json"}, args...))
	var list []devicecmd.Finding
	if err := json.Unmarshal(out.Bytes(), &list); err != nil {
		p.Fatalf("%v: %s%s", err, &out, &errs)
	}
	findings = map[string]devicecmd.Finding{}
	for _, f := range list {
		findings[f.Check] = f
		if f.Fix == "" && f.Verdict != devicecmd.VerdictOK && f.Check != "memory" {
			p.Errorf("%s: %s and no way to mend it", f.Check, f.What)
		}
	}
	return findings, code, errs.String()
}

func (p *patient) wants(check string, v devicecmd.Verdict, what, fix string) {
	p.Helper()
	findings, code, prose := p.examined()
	f := findings[check]
	if f.Verdict != v || !strings.Contains(f.What, what) || !strings.Contains(f.Fix, fix) {
		p.Errorf("%s: %+v, want %s, %q, %q", check, f, v, what, fix)
	}
	if (code == 0) != (v != devicecmd.VerdictBroken) {
		p.Errorf("%s: exit code %d: %s", check, code, prose)
	}
}

func TestHealthyMachine(t *testing.T) {
	findings, code, prose := healthy(t).examined()
	for _, f := range findings {
		if f.Verdict != devicecmd.VerdictOK && f.Check != "device" {
			t.Errorf("%+v", f)
		}
	}
	if code != 0 || len(findings) != 8 {
		t.Errorf("exit code %d, %d findings: %s", code, len(findings), prose)
	}
}

func TestIllMachines(t *testing.T) {
	for name, c := range map[string]struct {
		spoil     func(p *patient)
		check     string
		v         devicecmd.Verdict
		what, fix string
	}{
		"no tag":   {func(p *patient) { p.Hardware = false }, "driver", devicecmd.VerdictWarning, "without the hardware drivers", "make build-hardware"},
		"no token": {func(p *patient) { p.remove("/sys") }, "USB", devicecmd.VerdictUnchecked, "no Nitrokey HSM", "lsusb"},
		"another token": {func(p *patient) { p.write("/sys/bus/usb/devices/1-2/idProduct", "0001\n") },
			"USB", devicecmd.VerdictUnchecked, "no Nitrokey HSM", "lsusb"},
		"no CCID": {func(p *patient) { p.remove("/usr/lib/pcsc") }, "reader driver", devicecmd.VerdictWarning, "no driver", "libccid"},
		"pcscd not running": {func(p *patient) { p.remove("/run") }, "pcscd", devicecmd.VerdictBroken, "is not running",
			"systemctl enable --now pcscd.socket"},
		"pcscd not installed": {func(p *patient) { p.remove("/run"); p.remove("/usr/sbin") },
			"pcscd", devicecmd.VerdictBroken, "is not installed", "apt-get install pcscd"},
		"pcscd dead": {dead, "pcscd", devicecmd.VerdictBroken, "stale socket", "systemctl restart pcscd.socket"},
		"pcscd elsewhere": {func(p *patient) { p.env("PCSCLITE_CSOCK_NAME", "/none/comm") },
			"pcscd", devicecmd.VerdictBroken, "no /none/comm", "systemctl"},
		"polkit refuses":  {failingReaders(pcsc.ErrRefused), "polkit", devicecmd.VerdictBroken, "denies user 1000", "60-keycustodian.rules"},
		"polkit admits":   {func(*patient) {}, "polkit", devicecmd.VerdictOK, "does not deny user 1000", ""},
		"root":            {func(p *patient) { p.Uid = 0 }, "polkit", devicecmd.VerdictOK, "root", ""},
		"no reader":       {readers(), "reader", devicecmd.VerdictBroken, "no card reader was found", "lsusb"},
		"an empty reader": {readers(devicecmd.Reader{Name: "R"}), "reader", devicecmd.VerdictWarning, "no card", "insert the card"},
		"another card": {readers(devicecmd.Reader{Name: "R", Card: "other"}), "reader",
			devicecmd.VerdictWarning, "not a SmartCard-HSM", "insert a SmartCard-HSM"},
		"a card that is taken": {readers(devicecmd.DescribeReader(pcsc.Reader{
			Name: "R", Occupied: true, ATR: []byte("THSM1"), Err: &pcsc.Error{Op: "connect", Reader: "R", Code: 0x8010000B},
		})), "reader", devicecmd.VerdictWarning, "in use by another process (8010000B)", "stop the other program"},
		"a card that is silent": {readers(devicecmd.DescribeReader(pcsc.Reader{Name: "R", Occupied: true, Err: pcsc.ErrSilent})),
			"reader", devicecmd.VerdictWarning, "is not responding", "reinsert the card"},
		"a card of no such kind": {readers(devicecmd.DescribeReader(pcsc.Reader{Name: "R", Occupied: true, Err: hsm.ErrUnsupported})),
			"reader", devicecmd.VerdictWarning, "not a SmartCard-HSM", "insert a SmartCard-HSM"},
		"OpenSC as it comes": {func(p *patient) { p.write("/etc/opensc/opensc.conf", "app default {\n # max_virtual_slots = 64;\n}\n") }, "OpenSC",
			devicecmd.VerdictWarning, "is missing max_virtual_slots = 64, slots_per_card = 1, use_pin_caching = false, lock_login = true",
			"docs/examples/opensc.conf"},
		"no OpenSC": {func(p *patient) { p.remove("/etc/opensc") }, "OpenSC", devicecmd.VerdictOK, "is not installed", ""},
		"OPENSC_CONF to where nothing is": {func(p *patient) { p.env("OPENSC_CONF", "/none") },
			"OpenSC", devicecmd.VerdictBroken, "is set to /none", "unset OPENSC_CONF"},
	} {
		t.Run(name, func(t *testing.T) {
			p := healthy(t)
			c.spoil(p)
			p.wants(c.check, c.v, c.what, c.fix)
		})
	}
}

func (p *patient) env(name, value string) {
	p.Getenv = func(asked string) string { return map[string]string{name: value}[asked] }
}

// dead leaves pcscd's socket behind, as if pcscd had been killed.
func dead(p *patient) {
	p.remove("/run")
	l := p.listen()
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	l.Close()
}

func readers(list ...devicecmd.Reader) func(*patient) {
	return func(p *patient) { p.Readers = func(context.Context) ([]devicecmd.Reader, error) { return list, nil } }
}

func failingReaders(err error) func(*patient) {
	return func(p *patient) { p.Readers = func(context.Context) ([]devicecmd.Reader, error) { return nil, err } }
}

// The doctor accepts the file that it advises.
func TestAdvisedFiles(t *testing.T) {
	p := healthy(t)
	content, err := os.ReadFile("../../../../docs/examples/opensc.conf")
	if err != nil {
		t.Fatal(err)
	}
	p.write("/etc/opensc/opensc.conf", string(content))
	p.wants("OpenSC", devicecmd.VerdictOK, "recommended settings", "")
}

// initialisedCard makes a card in a folder, with this PIN.
func initialisedCard(t *testing.T, pin string) (uri string, change func(func(hsm.Device))) {
	t.Helper()
	dir := t.TempDir()
	change = func(do func(hsm.Device)) {
		card, err := applet.Open(applet.Options{Dir: dir})
		if err != nil {
			t.Fatal(err)
		}
		device, err := smartcard.Open(t.Context(), proctest.CardReader{Card: card}, smartcard.Options{})
		if err != nil {
			t.Fatal(err)
		}
		defer device.Close()
		do(device)
	}
	change(func(d hsm.Device) {
		o := hsm.InitOptions{PIN: hsm.NewSecret([]byte(pin)), SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1}
		if err := d.Initialise(t.Context(), o); err != nil {
			t.Fatal(err)
		}
	})
	return "card:" + dir, change
}

// The doctor uses a try only if it is told to, and enough tries are left.
func TestDoctorAndPINs(t *testing.T) {
	if testing.Short() {
		t.Skip("takes long: cards that are initialised")
	}
	p := healthy(t)
	uri, change := initialisedCard(t, "271828")
	tries := func(want int) {
		t.Helper()
		change(func(d hsm.Device) {
			if got, err := d.Tries(t.Context()); err != nil || got.User != want {
				t.Errorf("%d tries left (%v), want %d", got.User, err, want)
			}
		})
	}
	findings, code, _ := p.examined("--device", uri)
	if f := findings["default PIN"]; f.Verdict != devicecmd.VerdictUnchecked || !strings.Contains(f.Fix, "--try-default-pins") || code != 0 {
		t.Errorf("%+v, exit code %d", f, code)
	}
	if f := findings["default SO-PIN"]; f.Verdict != devicecmd.VerdictUnchecked || !strings.Contains(f.Fix, "pin change --so") {
		t.Errorf("%+v", f)
	}
	if f := findings["DKEK"]; f.Verdict != devicecmd.VerdictWarning || !strings.Contains(f.What, "shares are missing") {
		t.Errorf("%+v", f)
	}
	tries(3)
	findings, code, _ = p.examined("--device", uri, "--try-default-pins")
	if f := findings["default PIN"]; f.Verdict != devicecmd.VerdictOK || code != 0 {
		t.Errorf("%+v, exit code %d", f, code)
	}
	tries(2)
	findings, _, _ = p.examined("--device", uri, "--try-default-pins")
	if f := findings["default PIN"]; f.Verdict != devicecmd.VerdictUnchecked || !strings.Contains(f.What, "not sent again") ||
		strings.Contains(f.Fix, "--again") {
		t.Errorf("%+v", f)
	}
	if f := findings["PIN tries"]; f.Verdict != devicecmd.VerdictWarning {
		t.Errorf("%+v", f)
	}
	tries(2)

	// Too few tries are left for a test of the PIN.
	uri, change = initialisedCard(t, "271828")
	change(func(d hsm.Device) { _ = d.Login(t.Context(), hsm.NewSecret([]byte("000000"))) })
	for range 2 {
		findings, _, _ = p.examined("--device", uri, "--try-default-pins")
		if f := findings["default PIN"]; f.Verdict != devicecmd.VerdictUnchecked ||
			!strings.Contains(f.What, "too few tries") || !strings.Contains(f.Fix, "correct PIN") {
			t.Errorf("%+v", f)
		}
	}
	tries(2)
	// With enough tries, a PIN that was rejected is not sent again either.
	uri, change = initialisedCard(t, "271828")
	change(func(d hsm.Device) {
		o := hsm.InitOptions{PIN: hsm.NewSecret([]byte("27182818")), SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1, Tries: 8}
		if err := d.Initialise(t.Context(), o); err != nil {
			t.Fatal(err)
		}
	})
	for range 3 {
		p.examined("--device", uri, "--try-default-pins")
	}
	tries(7)

	uri, change = initialisedCard(t, hsm.DefaultPIN)
	findings, code, _ = p.examined("--device", uri, "--try-default-pins")
	if f := findings["default PIN"]; f.Verdict != devicecmd.VerdictBroken || !strings.Contains(f.Fix, "pin change") || code != 1 {
		t.Errorf("%+v, exit code %d", f, code)
	}
	change(func(d hsm.Device) {
		for range 3 {
			_ = d.Login(t.Context(), hsm.NewSecret([]byte("000000"))) // block it
		}
	})
	findings, code, _ = p.examined("--device", uri)
	if f := findings["PIN tries"]; f.Verdict != devicecmd.VerdictBroken || !strings.Contains(f.Fix, "unblock") || code != 1 {
		t.Errorf("%+v, exit code %d", f, code)
	}
}

func TestDoctorSuggestsReplacingTheDeviceOfANode(t *testing.T) {
	dir := t.TempDir()
	config := filepath.Join(dir, "config.yaml")
	for path, content := range map[string]string{
		config:                         "dir: " + dir + "\nlisten: 127.0.0.1:7400\ndevice: card:" + t.TempDir() + "\n",
		filepath.Join(dir, "identity"): "",
	} {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	findings, _, _ := healthy(t).examined("--config", config)
	if fix := findings["DKEK"].Fix; !strings.Contains(fix, "device replace") || strings.Contains(fix, "device init") {
		t.Errorf("the fix is %q; all findings: %+v", fix, findings)
	}
}

// The doctor reports what a device is, and does not ask one that another process uses.
func TestDoctorAndDevices(t *testing.T) {
	p := healthy(t)
	findings, code, _ := p.examined("--device", "card:"+t.TempDir())
	if f := findings["DKEK"]; f.Verdict != devicecmd.VerdictWarning || !strings.Contains(f.Fix, "device init") || code != 0 {
		t.Errorf("%+v, exit code %d", f, code)
	}
	uri, change := initialisedCard(t, "271828")
	change(func(hsm.Device) {
		findings, code, _ = p.examined("--device", uri)
		if f := findings["device"]; f.Verdict != devicecmd.VerdictUnchecked || !strings.Contains(f.What, "in use") ||
			!strings.Contains(f.Fix, "query the node") || code != 0 {
			t.Errorf("%+v, exit code %d", f, code)
		}
	})
	findings, code, _ = p.examined("--device", "soft:?memory")
	if _, machine := findings["pcscd"]; machine || findings["device"].Verdict != devicecmd.VerdictOK || code != 0 {
		t.Errorf("%+v, exit code %d", findings, code)
	}
	findings, code, _ = p.examined("--device", "gone:")
	if f := findings["device"]; f.Verdict != devicecmd.VerdictBroken || !strings.Contains(f.Fix, "put the card into a reader") || code != 1 {
		t.Errorf("%+v, exit code %d", f, code)
	}
	findings, code, _ = p.examined("--device", "soft:/nowhere/device")
	if f := findings["device"]; f.Verdict != devicecmd.VerdictBroken || code != 1 {
		t.Errorf("%+v, exit code %d", f, code)
	}
}

func TestReadersOfThisMachine(t *testing.T) {
	p := healthy(t)
	readers(devicecmd.Reader{Name: "A", Card: devicecmd.SmartCardHSM, Serial: "DENK0100000"}, devicecmd.Reader{Name: "B"},
		devicecmd.Reader{Name: "C", Card: devicecmd.SmartCardHSM, Why: "in use"})(p)
	list := func() (out, errs string, code int) {
		var o, e bytes.Buffer
		a := &cli.App{Streams: cli.Streams{In: strings.NewReader(""), Out: &o, Err: &e}, Getenv: p.Getenv, Commands: commands(&p.HostEnv)}
		code = a.Run(t.Context(), []string{"device", "list", "--local"})
		return o.String(), e.String(), code
	}
	out, errs, code := list()
	if lines := strings.Split(out, "\n"); code != 0 || len(lines) != 5 ||
		strings.Join(strings.Fields(lines[1]), " ") != "A smartcard-hsm DENK0100000 -" || !strings.HasSuffix(lines[3], "in use") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
	p.HostEnv.Readers = readersWithout
	if out, errs, code = list(); code != 1 || !strings.Contains(errs, "hint: use the build with the hardware drivers") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}

func readersWithout(context.Context) ([]devicecmd.Reader, error) { return nil, drivers.ErrNoHardware }

// A node does not use a new card until the card is enrolled, so advice to replace a device must link to the page
// that describes the enrolment.
func TestFindingsForTheSOPINsTries(t *testing.T) {
	for _, tt := range []struct {
		tries   int
		verdict devicecmd.Verdict
		fix     string // a part of the finding's fix
	}{
		{-1, devicecmd.VerdictUnchecked, ""},
		{0, devicecmd.VerdictBroken, "docs/repair/repair-device.md"},
		{5, devicecmd.VerdictWarning, "find the correct SO-PIN"},
		{6, devicecmd.VerdictOK, ""},
	} {
		f := devicecmd.DeviceSummary{SOTries: tt.tries}.CheckSOPINTries()
		if f.Verdict != tt.verdict || !strings.Contains(f.Fix, tt.fix) {
			t.Errorf("%d tries left: got %+v; want the verdict %s, and a fix with %q", tt.tries, f, tt.verdict, tt.fix)
		}
	}
}
