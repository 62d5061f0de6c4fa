package integration_test

import (
	"context"
	"debug/elf"
	"encoding/binary"
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

const testModule = "/usr/lib/softhsm/libsofthsm2.so"

// withModule returns a healthy machine with SoftHSM2 and one token, as Debian installs it.
func withModule(t *testing.T) *patient {
	t.Helper()
	p := healthy(t)
	p.write(testModule, header(devicecmd.ELFMachines[runtime.GOARCH]))
	p.write("/etc/softhsm/softhsm2.conf", "# tokens\ndirectories.tokendir = /var/lib/softhsm/tokens/\n")
	p.write("/var/lib/softhsm/tokens/generation", "")
	p.own("/", 0o755)
	p.own("/var/lib/softhsm/tokens", 0o770)
	p.shows(pkcs11.Found{Slot: 7, Serial: "0123", Token: "node-1", PIN: pkcs11.PINFine, SOPIN: pkcs11.PINFine}, pkcs11.Found{Slot: 8, PIN: pkcs11.PINMissing})
	return p
}

// header returns the header of an empty shared library.
func header(machine elf.Machine) string {
	h := make([]byte, 64)
	copy(h, elf.ELFMAG)
	h[elf.EI_CLASS], h[elf.EI_DATA], h[elf.EI_VERSION] = byte(elf.ELFCLASS64), byte(elf.ELFDATA2LSB), byte(elf.EV_CURRENT)
	binary.LittleEndian.PutUint16(h[16:], uint16(elf.ET_DYN))
	binary.LittleEndian.PutUint16(h[18:], uint16(machine))
	h[20], h[52], h[54], h[58] = byte(elf.EV_CURRENT), 64, 56, 64
	return string(h)
}

// own sets a file's mode, and makes the user a member of the file's group who does not own it.
func (p *patient) own(path string, mode os.FileMode) {
	p.Helper()
	if err := os.Chmod(p.Path(path), mode); err != nil {
		p.Fatal(err)
	}
	p.Uid, p.Gids = os.Getuid()+1, []int{os.Getgid()}
}

func (p *patient) shows(tokens ...pkcs11.Found) {
	p.Tokens = func(context.Context, string) ([]pkcs11.Found, error) { return tokens, nil }
}

func TestHealthyModule(t *testing.T) {
	findings, code, prose := withModule(t).examined("--module", testModule)
	for _, f := range findings {
		if f.Verdict != devicecmd.VerdictOK && f.Check != "device" {
			t.Errorf("%+v", f)
		}
	}
	if code != 0 || len(findings) != 5 {
		t.Errorf("exit code %d, %d findings: %s", code, len(findings), prose)
	}
}

func TestIllModules(t *testing.T) {
	token := func(change func(*pkcs11.Found)) func(p *patient) {
		return func(p *patient) {
			f := pkcs11.Found{Slot: 7, Serial: "0123", Token: "node-1", PIN: pkcs11.PINFine, SOPIN: pkcs11.PINFine}
			change(&f)
			p.shows(f)
		}
	}
	for name, c := range map[string]struct {
		spoil     func(p *patient)
		check     string
		v         devicecmd.Verdict
		what, fix string
	}{
		"no tag":    {func(p *patient) { p.Hardware = false }, "token", devicecmd.VerdictUnchecked, "cannot load", "make build-hardware"},
		"no module": {func(p *patient) { p.remove(testModule) }, "module", devicecmd.VerdictBroken, "does not exist", "apt-get install softhsm2"},
		"no library": {func(p *patient) { p.write(testModule, "text") }, "module", devicecmd.VerdictBroken,
			"not a shared library", "apt-get install softhsm2"},
		"another processor": {func(p *patient) { p.write(testModule, header(elf.EM_S390)) }, "module", devicecmd.VerdictBroken,
			"different architecture (EM_S390)", runtime.GOARCH},
		"it does not begin": {func(p *patient) {
			p.Tokens = func(context.Context, string) ([]pkcs11.Found, error) { return nil, pkcs11.ErrModule }
		}, "module", devicecmd.VerdictBroken, "cannot load or initialise", "pkcs11-tool --module"},
		"no configuration": {func(p *patient) { p.remove("/etc/softhsm/softhsm2.conf") }, "SoftHSM2", devicecmd.VerdictBroken,
			"softhsm2.conf does not exist", "SOFTHSM2_CONF"},
		"configured elsewhere": {func(p *patient) { p.env("SOFTHSM2_CONF", "/none/conf") }, "SoftHSM2",
			devicecmd.VerdictBroken, "/none does not exist", "SOFTHSM2_CONF"},
		"a path with a space": {func(p *patient) { p.env("SOFTHSM2_CONF", "/my hsm/conf") }, "SoftHSM2",
			devicecmd.VerdictBroken, "/my hsm does not exist", "mkdir -p '/my hsm'"},
		"no folder of tokens": {func(p *patient) { p.remove("/var/lib/softhsm/tokens") }, "SoftHSM2",
			devicecmd.VerdictBroken, "tokens does not exist", "mkdir -m 700 /var/lib/softhsm/tokens"},
		"not in its group": {func(p *patient) { p.Gids = nil }, "SoftHSM2", devicecmd.VerdictBroken,
			"not permitted to access /var/lib/softhsm/tokens (mode 0770", "usermod -aG"},
		"a folder for its owner": {func(p *patient) { p.own("/var/lib/softhsm/tokens", 0o700) }, "SoftHSM2", devicecmd.VerdictBroken, "mode 0700", "ls -ld"},
		"a folder for everybody": {func(p *patient) { p.own("/var/lib/softhsm/tokens", 0o777) },
			"SoftHSM2", devicecmd.VerdictWarning, "open to all users", "chmod o="},
		"no token": {func(p *patient) { p.shows() }, "token", devicecmd.VerdictBroken, "lists no tokens", "plug in the token"},
		"a new token": {func(p *patient) { p.shows(pkcs11.Found{PIN: pkcs11.PINMissing}) }, "token", devicecmd.VerdictBroken,
			"no initialised token", "softhsm2-util --init-token"},
		"a token in another folder": {func(p *patient) { p.shows(pkcs11.Found{PIN: pkcs11.PINMissing}) }, "token", devicecmd.VerdictBroken,
			"/etc/softhsm/softhsm2.conf, as SOFTHSM2_CONF is not set", "export SOFTHSM2_CONF=FILE"},
		"a token without a PIN": {token(func(f *pkcs11.Found) { f.PIN = pkcs11.PINMissing }), "token", devicecmd.VerdictWarning,
			"PIN not set", "device init"},
		"a wrong PIN": {token(func(f *pkcs11.Found) { f.PIN = pkcs11.PINLow }), "token", devicecmd.VerdictWarning,
			"wrong last time", "the correct PIN"},
		"the last try": {token(func(f *pkcs11.Found) { f.PIN = pkcs11.PINLast }), "token", devicecmd.VerdictWarning,
			"one try left", "the correct PIN"},
		"a locked PIN": {token(func(f *pkcs11.Found) { f.PIN = pkcs11.PINLocked }), "token", devicecmd.VerdictWarning, "PIN locked", "pin unblock"},
		"a locked SO-PIN": {token(func(f *pkcs11.Found) { f.SOPIN = pkcs11.PINLocked }), "token", devicecmd.VerdictWarning,
			"SO-PIN locked", "blank one"},
		"a token that is ill": {token(func(f *pkcs11.Found) { f.Why = "CKR_DEVICE_ERROR" }), "token", devicecmd.VerdictWarning,
			"CKR_DEVICE_ERROR", "unplug and reconnect"},
	} {
		t.Run(name, func(t *testing.T) {
			p := withModule(t)
			c.spoil(p)
			findings, code, prose := p.examined("--module", testModule)
			f := findings[c.check]
			if f.Verdict != c.v || !strings.Contains(f.What, c.what) || !strings.Contains(f.Fix, c.fix) {
				t.Errorf("%s: %+v, want %s, %q, %q", c.check, f, c.v, c.what, c.fix)
			}
			if (code == 0) != (c.v != devicecmd.VerdictBroken) {
				t.Errorf("exit code %d: %s", code, prose)
			}
		})
	}
}
