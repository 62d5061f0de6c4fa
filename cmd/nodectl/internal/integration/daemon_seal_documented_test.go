package integration_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// bound is the only documented way to give a seal secret to systemd: from the file that is its
// copy, and bound to a TPM alone.
var bound = regexp.MustCompile(`^systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 (\S+\.seal|COPY) \S+$`)

// No documentation makes a seal secret without a copy, or binds it to something that an update
// changes.
func TestDocumentedSealSecretsHaveACopy(t *testing.T) {
	testtier.Programs(t, "git")
	files, err := exec.Command("git", "-C", "../../../..", "ls-files",
		"--cached", "--others", "--exclude-standard", "*.md", "docs/examples", "docker", "*.go").Output()
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	for name := range strings.Lines(string(files)) {
		name = strings.TrimSpace(name)
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		content, err := os.ReadFile(filepath.Join("../../../..", name))
		if errors.Is(err, os.ErrNotExist) {
			continue // deleted, but not committed yet
		}
		if err != nil {
			t.Fatal(err)
		}
		copied := map[string]bool{"COPY": true}
		for line := range strings.Lines(string(content)) {
			line = strings.Trim(line, " \t\n#/`")
			if _, out, ok := strings.Cut(line, "--out "); ok && strings.HasPrefix(line, "nodectl seal ") {
				copied[strings.Fields(out)[0]] = true
			}
			if strings.HasSuffix(name, ".md") && strings.Contains(line, "/dev/urandom") && strings.Contains(line, "seal") {
				t.Errorf("%s: a secret without a copy: %s", name, line)
			}
			if !strings.HasPrefix(line, "systemd-creds encrypt ") {
				continue
			}
			found++
			if parts := bound.FindStringSubmatch(line); parts == nil {
				t.Errorf("%s: not bound to a TPM alone, or from no copy: %s", name, line)
			} else if !copied[parts[1]] && !strings.Contains(string(content), "--out "+parts[1]) {
				t.Errorf("%s: nothing there makes %s", name, parts[1])
			}
		}
	}
	if found == 0 {
		t.Error("no such command was found")
	}
}

// documentedCommands returns the lines in a section of the documentation that begin with one of these
// words, without comments.
func documentedCommands(t *testing.T, file, heading string, words ...string) []string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join("../../../..", file))
	if err != nil {
		t.Fatal(err)
	}
	_, section, ok := strings.Cut(string(content), "\n"+heading+"\n")
	if !ok {
		t.Fatalf("%s has no heading %q", file, heading)
	}
	section, _, _ = strings.Cut(section, "\n#")
	var list []string
	for line := range strings.Lines(section) {
		line, _, _ = strings.Cut(line, " #")
		for _, word := range words {
			if strings.HasPrefix(strings.TrimPrefix(line, "    "), word+" ") {
				list = append(list, strings.TrimSpace(line))
			}
		}
	}
	if list == nil {
		t.Fatalf("%s, %q: no commands with %q", file, heading, words)
	}
	return list
}

// tpmMachine is a machine with a software TPM, on which the documented commands run.
type tpmMachine struct {
	*machine
	tpm *exec.Cmd
}

func newTPMMachine(t *testing.T) *tpmMachine {
	m := &tpmMachine{machine: newMachine(t)}
	for _, folder := range []string{"bin", "etc", "tpm", "credentials"} {
		if err := os.Mkdir(filepath.Join(m.dir, folder), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink(proctest.Stick(t), m.dir+"/usb"); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SYSTEMD_TPM2_DEVICE", "swtpm:path="+m.dir+"/tpm.socket")
	t.Setenv("TPM2TOOLS_TCTI", "swtpm:path="+m.dir+"/tpm.socket")
	t.Setenv("SYSTEMD_CREDENTIAL_SECRET", m.dir+"/host-key")
	t.Setenv("CREDENTIALS_DIRECTORY", m.dir+"/credentials")
	// Without the kernel's resource manager, each call would leave one of the TPM's few slots occupied.
	program, err := exec.LookPath("systemd-creds")
	if err != nil {
		t.Fatal(err)
	}
	wrapper := "#!/bin/sh\ntrap 'for kind in t l; do tpm2_flushcontext -$kind; done' EXIT\n" + program + ` "$@"`
	if err := proctest.WriteScript(m.dir+"/bin/systemd-creds", wrapper); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", m.dir+"/bin:"+os.Getenv("PATH"))
	t.Cleanup(m.off)
	return m
}

// off shuts the machine down properly: a TPM counts power cuts as wrong guesses.
func (m *tpmMachine) off() {
	if m.tpm != nil {
		if out, err := exec.Command("tpm2_shutdown", "-c").CombinedOutput(); err != nil {
			m.t.Errorf("tpm2_shutdown: %v: %s", err, out)
		}
		m.tpm.Process.Kill()
		m.tpm.Wait()
		m.tpm = nil
	}
}

// boot starts the machine's TPM again, with a firmware that measures this policy of Secure
// Boot.
func (m *tpmMachine) boot(policy string) {
	m.t.Helper()
	m.stop()
	m.off()
	socket := m.dir + "/tpm.socket"
	os.Remove(socket)
	m.tpm = exec.Command("swtpm", "socket", "--tpm2", "--tpmstate", "dir="+m.dir+"/tpm", "--server", "type=unixio,path="+socket,
		"--ctrl", "type=unixio,path="+socket+".ctrl", "--flags", "not-need-init,startup-clear")
	if err := m.tpm.Start(); err != nil {
		m.t.Fatal(err)
	}
	for deadline := time.Now().Add(proctest.SettleTime); ; time.Sleep(5 * time.Millisecond) {
		if _, err := os.Stat(socket); err == nil {
			break
		}
		if time.Now().After(deadline) {
			m.t.Fatal("swtpm does not listen")
		}
	}
	if out, err := exec.Command("tpm2_pcrextend", fmt.Sprintf("7:sha256=%x", sha256.Sum256([]byte(policy)))).CombinedOutput(); err != nil {
		m.t.Fatalf("extend PCR 7: %v: %s", err, out)
	}
}

// do runs documented commands, with this machine's folders instead of the real ones.
func (m *tpmMachine) do(lines ...string) {
	m.t.Helper()
	here := strings.NewReplacer("/media/usb", m.dir+"/usb", "/etc/keycustodian", m.dir+"/etc",
		"/run/credentials/keycustodian.service", m.dir+"/credentials",
		"device reseal", "device reseal --config "+m.dir+"/etc/config.yaml")
	for _, line := range lines {
		words := strings.Fields(here.Replace(line))
		if strings.HasPrefix(line, "nodectl node setup") {
			if code := m.setUpAsMember(words[1:]...); code != 0 {
				m.t.Fatalf("%s: exit %d", line, code)
			}
		} else if words[0] == "nodectl" {
			if out, code := m.nodectl(words[1:]...); code != 0 {
				m.t.Fatalf("%s: exit %d: %s", line, code, out)
			}
		} else if out, err := exec.Command(words[0], words[1:]...).CombinedOutput(); err != nil {
			m.t.Fatalf("%s: %v: %s", line, err, out)
		}
	}
}

// setUpAsMember runs node setup with the node's configuration, while the data directory looks like a member's.
func (m *tpmMachine) setUpAsMember(args ...string) (code int) {
	m.t.Helper()
	config, pins := m.dir+"/etc/config.yaml", filepath.Join(m.data, "pins")
	content := fmt.Sprintf("name: a\ndir: %s\nlisten: %s\nseal-source: credential:seal\n", m.data, m.listen)
	if err := errors.Join(os.WriteFile(config, []byte(content), 0o600), os.WriteFile(pins, nil, 0o600)); err != nil {
		m.t.Fatal(err)
	}
	defer os.Remove(pins)
	_, code = m.nodectl(append(args, "--config", config)...)
	return code
}

// decrypt does what systemd does before it starts the service.
func (m *tpmMachine) decrypt() error {
	path := m.dir + "/credentials/seal"
	os.Remove(path)
	out, err := exec.Command("systemd-creds", "decrypt", "--name=seal", m.dir+"/etc/seal.cred", path).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return os.Chmod(path, 0o400)
}

// up starts the node as its service does, and returns the fingerprint of its key.
func (m *tpmMachine) up() string {
	m.t.Helper()
	if err := m.decrypt(); err != nil {
		m.t.Fatal(err)
	}
	n := m.start("--seal-source", "credential:seal")
	if n.State == api.StateSealed {
		m.t.Fatalf("the node is sealed: %s", n.Missing)
	}
	return n.Fingerprint
}

// A node that was set up by hand opens after an update of Secure Boot's lists.
// With another TPM it can be restored from its copy. A node that was set up as an earlier
// README said does not open after such an update, unless its secret was moved before.
func TestTheDocumentedSealSecretSurvives(t *testing.T) {
	testtier.Programs(t, "swtpm", "tpm2_pcrextend", "tpm2_shutdown", "tpm2_flushcontext", "systemd-creds")
	testtier.Root(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	m := newTPMMachine(t)
	readme := []string{
		"nodectl seal new --out /media/usb/a.seal",
		"systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 /media/usb/a.seal /etc/keycustodian/seal.cred",
		"nodectl seal check /media/usb/a.seal",
	}
	m.boot("shim 1")
	m.do(readme[:2]...)
	is := m.up()
	m.do(readme[2:]...)
	same := func(when string) {
		t.Helper()
		if now := m.up(); now != is {
			t.Errorf("%s it is another node", when)
		}
	}
	m.boot("shim 2")
	same("after an update")

	m.off()
	if err := errors.Join(os.RemoveAll(m.dir+"/tpm"), os.Mkdir(m.dir+"/tpm", 0o700)); err != nil {
		t.Fatal(err)
	}
	m.boot("shim 2")
	if m.decrypt() == nil {
		t.Error("another TPM opens the credential")
	}
	m.boot("shim 2")
	m.do(documentedCommands(t, "docs/repair/repair-start.md", "## Restore the seal secret", "nodectl")...)
	same("from the copy")
	m.boot("shim 2") // frees the TPM's object slots, or the command would fail with any copy
	m.do("mkdir /media/usb/other", "nodectl seal new --out /media/usb/other/a.seal")
	if m.setUpAsMember("node", "setup", "--seal-copy", m.dir+"/usb/other") == 0 {
		t.Error("node setup accepted another node's copy")
	}
	m.boot("shim 2")
	same("after a wrong copy")

	former := []string{"systemd-creds encrypt --name=seal --with-key=tpm2 " + m.dir + "/credentials/seal /etc/keycustodian/seal.cred"}
	m.do(former...)
	m.boot("shim 3")
	if m.decrypt() == nil {
		t.Error("a credential that is bound to PCR 7 opens after an update: this TPM shows nothing")
	}
	m.boot("shim 2")
	same("where the former shim is put back")
	if err := os.Remove(m.dir + "/usb/a.seal"); err != nil {
		t.Fatal(err)
	}
	const page = "docs/tasks/seal-secret.md"
	for _, section := range []string{"## Make a new copy", "## Check your copy", "## Firmware updates and Secure Boot"} {
		m.do(documentedCommands(t, page, section, "nodectl")...)
	}
	m.boot("shim 3")
	same("taken over")
	m.do(documentedCommands(t, page, "## Change the secret", "nodectl", "mkdir")...)
	m.boot("shim 4")
	same("under another secret")
}
