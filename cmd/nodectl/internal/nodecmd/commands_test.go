package nodecmd

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestSetupCommandHasTheRecordedSettings(t *testing.T) {
	m := &fsm.Member{Name: "node-a", Addr: "lost.example:7500", Device: &fsm.Device{Kind: "pkcs11"}}
	m.Settings = &fsm.MemberSettings{
		BackupEverySeconds: 3600, BackupKeep: 9, TransitPort: 8200, HealthPort: 81,
		RequiredSinks: []string{"file", "https"}, BestEffortSinks: []string{"syslog"},
		Scratch: true, DrillEverySeconds: 86400, // omitted, because the new machine has no scratch device yet
	}
	want := "cat fullchain.pem privkey.pem | nodectl node setup --name node-a --listen '[::1]:7500' --seal-copy /media/usb " +
		"--device 'FILL-IN-URI' --so-pin-source 'FILL-IN-SOURCE' --transit-listen '[::1]:8200' --health-listen '[::1]:81' " +
		"--audit-required 'file:/var/log/keycustodian/audit.jsonl,https://FILL-IN-ADDRESS' --audit-best-effort syslog: " +
		"--backup-every 1h0m0s --backup-keep 9 --approvals 3 --api-cert-stdin"
	if got := formatSetupCommand(m, fsm.CommandVersion, fsm.OperatorSet{Approvals: 3}, machineAddress{"::1", "7500"}, ""); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestSetupCommandOpensNoLoopbackPort(t *testing.T) {
	m := &fsm.Member{Name: "node-a"}
	m.Settings = &fsm.MemberSettings{TransitPort: 8200, HealthPort: 81, LoopbackPorts: []uint16{8200}}
	for version, want := range map[uint64]string{
		fsm.LoopbackPortsSince:     "--transit-listen 127.0.0.1:8200 --health-listen 192.0.2.4:81 ",
		fsm.LoopbackPortsSince - 1: "--transit-listen 'FILL-IN-HOST:8200' --health-listen 'FILL-IN-HOST:81' ",
	} {
		got := formatSetupCommand(m, version, fsm.OperatorSet{}, machineAddress{"192.0.2.4", "7400"}, "")
		if !strings.Contains(got, want) {
			t.Errorf("command version %d: got %s, want %s", version, got, want)
		}
	}
}

func TestSetupCommandQuotesTheTextsOfABackup(t *testing.T) {
	testtier.Programs(t, "sh")
	const standIns = `nodectl() { printf '%s|' "$@"; }; ssh() { shift 2; eval "$*"; }; `
	m := &fsm.Member{Name: `a'; echo "$HOME" *`}
	address := machineAddress{"127.0.0.1", "$(echo 1)"} // the port can come from the backup
	want := "node|setup|--name|" + m.Name + "|--listen|127.0.0.1:$(echo 1)|"
	for _, user := range []string{"", "root"} {
		out, err := exec.Command("sh", "-c", standIns+formatSetupCommand(m, fsm.CommandVersion, fsm.OperatorSet{}, address, user)).Output()
		if err != nil || !strings.HasPrefix(string(out), want) {
			t.Errorf("--ssh %q: %s, %v", user, out, err)
		}
	}
}

func TestPlaceholdersAcceptAPastedURI(t *testing.T) {
	testtier.Programs(t, "sh")
	const standIns = `nodectl() { printf '%s|' "$@"; }; ssh() { shift 2; eval "$*"; }; `
	const uri = `pkcs11:token=My Token;serial=1?module-path=/$LIB/p.so&pin-source=file:/pin`
	const address = "siem.example/?a=1&b=2"
	paste := strings.NewReplacer("FILL-IN-URI", uri, "FILL-IN-ADDRESS", address, "FILL-IN-SOURCE", "file:/so pin")
	m := &fsm.Member{Name: "node-a", Device: &fsm.Device{Kind: "pkcs11"}}
	m.Settings = &fsm.MemberSettings{Scratch: true, ScratchInMemory: true, RequiredSinks: []string{"https"}}
	for user, soPIN := range map[string]string{"": "", "root": "--so-pin-source|file:/so pin|"} {
		command := formatSetupCommand(m, fsm.CommandVersion, fsm.OperatorSet{}, machineAddress{"127.0.0.1", "7400"}, user)
		out, err := exec.Command("sh", "-c", standIns+paste.Replace(command)).Output()
		want := "|--device|" + uri + "|" + soPIN + "--scratch|memory|--audit-required|https://" + address + "|"
		if err != nil || !strings.Contains(string(out), want) {
			t.Errorf("--ssh %q: %s, %v", user, out, err)
		}
	}
}

func TestSetupCommandPreparesCardsFirst(t *testing.T) {
	testtier.Programs(t, "sh")
	const standIns = `nodectl() { echo "$@"; [ "$2" != "$failing" ]; }; ssh() { shift 2; eval "$*"; }
cat() { :; }; test() { false; }; `
	const (
		own   = "device enroll --blank --config /etc/keycustodian/config.yaml --so-pin-source file:/media/usb/a b.so-pin\n"
		setUp = "node setup --name ../a b --listen 127.0.0.1:7400 --seal-copy /media/usb " +
			"--so-pin-source file:/media/usb/a b.so-pin --transit-listen 127.0.0.1:8200 --approvals 0 --api-cert-stdin\n"
	)
	m := &fsm.Member{Name: "../a b", Device: &fsm.Device{Kind: "smartcard-hsm"}}
	m.Settings = &fsm.MemberSettings{Scratch: true, TransitPort: 8200}
	for _, user := range []string{"", "root"} {
		command := formatSetupCommand(m, fsm.CommandVersion, fsm.OperatorSet{}, machineAddress{"127.0.0.1", "7400"}, user)
		if out, err := exec.Command("sh", "-c", standIns+command).Output(); err != nil || string(out) != own+setUp {
			t.Errorf("--ssh %q: %s, %v", user, out, err)
		}
		// Without its card, node setup would create a software device.
		if out, err := exec.Command("sh", "-c", "failing=enroll; "+standIns+command).Output(); err == nil || string(out) != own {
			t.Errorf("--ssh %q, after a failed enrolment: %s, %v", user, out, err)
		}
	}
}

func seededOperator(seed byte) fsm.Operator {
	key, _, _ := ed25519.GenerateKey(rand.NewChaCha8([32]byte{seed}))
	public, _ := x509.MarshalPKIXPublicKey(key)
	return fsm.Operator{Name: fmt.Sprint("person-", seed), Public: public}
}

func TestOperatorKeysAreReadWholeOrNotAtAll(t *testing.T) {
	for seed := range byte(50) {
		want := seededOperator(seed)
		text := formatOperatorKey(want)
		if got, err := parseOperatorKey(text); err != nil || got.Name != want.Name || !bytes.Equal(got.Public, want.Public) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
		for end := range len(text) {
			if _, err := parseOperatorKey(text[:end]); err == nil {
				t.Errorf("%s is accepted", text[:end])
			}
		}
	}
}

func FuzzParseOperatorKey(f *testing.F) {
	f.Add(formatOperatorKey(seededOperator(0)))
	f.Fuzz(func(t *testing.T, text string) {
		key, err := parseOperatorKey(text)
		if err != nil {
			return
		}
		again, err := parseOperatorKey(formatOperatorKey(fsm.Operator{Name: key.Name, Public: key.Public}))
		if err != nil || again.Name != key.Name || again.Fingerprint != key.Fingerprint {
			t.Errorf("%v became %v, %v", key, again, err)
		}
	})
}
