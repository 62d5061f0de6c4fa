package e2e

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// clientsSetting is the environment variable with which make clients also runs the recipes for
// programs that Debian does not have.
const clientsSetting = "KEYCUSTODIAN_CLIENTS"

// halfwayMarker is the line that the script of recipes prints halfway through.
const halfwayMarker = "== halfway"

// recipes returns the recipes of the agent's pages as one script, completed with those of agent_recipes_test.go.
func recipes(t *testing.T) string {
	t.Helper()
	agent, pkcs11 := readPage(t, "integration/agent.md"), readPage(t, "integration/agent-pkcs11.md")
	vault := readPage(t, "integration/agent-vault.md")
	ifClients := func(commands string) string {
		if os.Getenv(clientsSetting) == "" {
			return ""
		}
		return commands
	}
	nginxLines := strings.Replace(pkcs11.find("ssl_certificate_key"), "/etc/keycustodian-agent/", "certificates/", 1)
	script := []string{
		agent.next("client add"), agent.next("mkdir certificates"),
		agent.find("key create ssh/me"), "ssh-add -l", gitRecipe,
		"ssh-keygen -q -t ed25519 -N '' -f user", agent.find("app/ssh-ca"), "ssh-keygen -L -f user-cert.pub",
		"date > file", agent.find("age --encrypt"),

		pkcs11.next("export MODULE="), `p11tool --provider "$MODULE" --list-all`, pkcs11.next("cat > openssl.cnf"),
		digestRecipe, generateRecipe, selfTestRecipe,
		ifClients(strings.Replace(stepCARecipe, "KEY_LINES", pkcs11.find(`"kms"`), 1)),
		relayRecipe, "echo " + halfwayMarker, strings.Replace(nginxRecipe, "KEY_LINES", nginxLines, 1),
		renewalRecipe, apacheRecipe, gnuTLSRecipe, ifClients(openDNSSECRecipe),

		vault.next("call()"), ifClients(vault.next("sops encrypt")), ifClients(vault.next("cosign")), hvacRecipe,
		agent.find("key create app/etcd"), kmsRecipe,
	}
	// The tests of the packages run the commands for systemd, and only a Kubernetes cluster could run kubectl.
	for _, text := range []string{"systemctl enable", "usermod", "kms.conf", "kubectl"} {
		agent.find(text)
	}
	agent.end()
	// The recipes use fixed ports and a fixed folder; the test uses free ones.
	text := strings.ReplaceAll(strings.Join(script, "\n"), "/run/www-keys", filepath.Join(publicFolder(t), "keys"))
	return regexp.MustCompile(`\b844[3-6]\b`).ReplaceAllStringFunc(text, freePort(t))
}

// freePort returns a function that replaces each port of the manual with a free one.
func freePort(t *testing.T) func(string) string {
	instead := map[string]string{}
	return func(port string) string {
		if instead[port] == "" {
			_, instead[port], _ = strings.Cut(proctest.FreeAddress(t), ":")
		}
		return instead[port]
	}
}

// programs is an environment with the programs that the recipes need, and a home folder.
type programs struct {
	home string
	env  []string
}

func newPrograms(t testing.TB, p *proctest.Cluster) *programs {
	t.Helper()
	home, err := os.MkdirTemp("", "a") // the path of a socket must be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(home) })
	bin := publicFolder(t)
	installNodectl(t, bin)
	for name, program := range map[string]string{
		"age-plugin-keycustodian": proctest.Program(t, "age-plugin-keycustodian"),
		"python3":                 "/usr/bin/python3", // hvac is a package of Debian's Python
	} {
		if err := os.Symlink(program, filepath.Join(bin, name)); err != nil {
			t.Fatal(err)
		}
	}
	return &programs{home, []string{
		"PATH=" + bin + ":" + os.Getenv("PATH"), "HOME=" + home, "XDG_RUNTIME_DIR=" + home,
		"NODECTL_CLUSTER=" + p.Path("cluster.json"), "NODECTL_KEY=" + p.Path("alice.pem"),
	}}
}

// run runs a bash script, which ends with the test at the latest, and calls heard for each line
// of its output.
func (m *programs) run(t testing.TB, script string, heard func(line string), files ...*os.File) string {
	t.Helper()
	c := exec.CommandContext(t.Context(), "bash", "-c", "trap 'kill $(jobs -p) 2> /dev/null || true' EXIT\nset -eux\n"+script)
	c.Cancel = func() error { return c.Process.Signal(syscall.SIGTERM) }
	c.Dir, c.Env, c.ExtraFiles = m.home, m.env, files
	out, in, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	c.Stdout, c.Stderr = in, in
	err = c.Start()
	in.Close()
	if err != nil {
		t.Fatal(err)
	}
	var said strings.Builder
	for lines := bufio.NewScanner(out); lines.Scan(); {
		fmt.Fprintln(&said, lines.Text())
		heard(lines.Text())
	}
	if err := c.Wait(); err != nil {
		t.Errorf("%v\n%s", err, said.String())
	}
	return said.String()
}

func TestAgent(t *testing.T) {
	testtier.Programs(t, "apache2", "bash", "curl", "git", "nginx", "openssl", "p11tool", "pkcs11-tool", "ssh-add", "sshd", "age", "unshare",
		"jq", "/usr/bin/python3")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so")
	testtier.Root(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	m := newPrograms(t, p)

	// Every recipe of the manual works as it is pasted, with the real programs. Halfway
	// through, the node dies that the agent asks first.
	t.Run("recipes", func(t *testing.T) {
		said := m.run(t, recipes(t), func(line string) {
			if line == halfwayMarker {
				p.Nodes[0].Kill()
			}
		})
		for _, want := range []string{
			"\n" + halfwayMarker + "\n", " ssh/me (ECDSA)\n", `Good "git" signature for me@example.org`, "Label: app/www\n",
			"\nVerified OK\n", "\nNo errors\n", "\nserved\n", "\nvault:v1:", "v2\nok\napp/etcd@1\n",
		} {
			if !strings.Contains(said, want) {
				t.Errorf("%q is missing in\n%s", want, said)
			}
		}
	})

	// The recipe writes to /etc/pkcs11, of which it gets its own.
	t.Run("PowerDNS", func(t *testing.T) {
		testtier.Programs(t, "pdns_server", "pdnsutil", "drill", "ldns-verify-zone")
		page := readPage(t, "integration/agent-pkcs11.md")
		recipe := "trap 'kill $(jobs -p) || true' EXIT\nmount --mkdir -t tmpfs tmpfs /etc/pkcs11\n" +
			page.find("key create dns/zone") + powerDNSRecipe
		for keyType, algorithm := range map[string]string{"ecdsa-p256": "ecdsa256", "rsa-2048": "rsasha256"} {
			own := newPrograms(t, p)
			script := strings.NewReplacer("ecdsa-p256", keyType, "ecdsa256", algorithm, "dns/zone", "dns/"+keyType,
				"/run/dns-keys", filepath.Join(own.home, "keys"), "8053", freePort(t)("8053")).Replace(recipe)
			said := own.run(t, "exec unshare --mount bash -euxc "+words.ShellQuote(script), func(string) {})
			if !strings.Contains(said, "Zone is verified and complete") {
				t.Errorf("the zone was not verified:\n%s", said)
			}
		}
	})

	// systemd opens the sockets, and is told when the agent is ready.
	t.Run("systemd", func(t *testing.T) {
		var files []*os.File
		if err := os.Mkdir(filepath.Join(m.home, "systemd"), 0o700); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"ssh", "vault", "systemd/kms"} {
			listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: filepath.Join(m.home, name), Net: "unix"})
			if err != nil {
				t.Fatal(err)
			}
			defer listener.Close()
			file, err := listener.File()
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			files = append(files, file)
		}
		told, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: filepath.Join(m.home, "notify"), Net: "unixgram"})
		if err != nil {
			t.Fatal(err)
		}
		defer told.Close()
		metrics := proctest.FreeAddress(t)
		said := m.run(t, `
! (export LISTEN_PID=$BASHPID LISTEN_FDS=3; exec nodectl agent)
(export LISTEN_PID=$BASHPID LISTEN_FDS=2 NOTIFY_SOCKET=$PWD/notify; exec nodectl agent --metrics `+metrics+`) &
SSH_AUTH_SOCK=$PWD/ssh ssh-add -L
! curl --silent --fail --unix-socket vault http://localhost/v1/app/keys/none
curl --silent http://`+metrics+`/metrics | grep ^keycustodian_agent_uses_total
`, func(string) {}, files...)
		for _, want := range []string{
			"ssh/me\n", `uses_total{operation="list",outcome="done",protocol="ssh"} 1`, `uses_total{operation="show",outcome="failed",protocol="vault"} 1`,
			"program=curl pid=", `outcome="not there"`, "systemd passed a kms socket, which requires --kms-key",
		} {
			if !strings.Contains(said, want) {
				t.Errorf("%q is missing in\n%s", want, said)
			}
		}
		ready := make([]byte, 100)
		if n, err := told.Read(ready); err != nil || string(ready[:n]) != "READY=1" {
			t.Errorf("systemd is told %q, %v", ready[:n], err)
		}
	})

	// Kubernetes uses gRPC: a byte 0, the length of the message, and here no message.
	t.Run("kms", func(t *testing.T) {
		said := m.run(t, `
nodectl key create k8s/etcd --type aes-256
nodectl agent --dir plugin --state state --kms-key k8s/etcd &
nodectl agent --dir plugin --env
printf '\0\0\0\0\0' | curl --silent --fail --http2-prior-knowledge --unix-socket plugin/kms -H 'Content-Type: application/grpc' \
	--data-binary @- --output status http://localhost/v2.KeyManagementService/Status
strings -n 2 status
cat state/kms.json
`, func(string) {})
		for _, want := range []string{"k8s/etcd@1\n", `"key":"k8s/etcd"`} {
			if !strings.Contains(said, want) {
				t.Errorf("%q is missing in\n%s", want, said)
			}
		}
	})

	// p11-kit starts an agent or a relay for each program that uses it.
	t.Run("pipes", func(t *testing.T) {
		said := m.run(t, `
unshare --mount bash -eu -c '
	mount -t tmpfs tmpfs /usr/share/p11-kit/modules
	echo "remote: |nodectl agent --stdio" > /usr/share/p11-kit/modules/keycustodian.module
	p11tool --list-all pkcs11:token=keycustodian
	echo "remote: |nodectl agent --relay --dir $PWD/relayed" > /usr/share/p11-kit/modules/keycustodian.module
	nodectl agent --dir relayed -- env -u NODECTL_KEY p11tool --list-all pkcs11:token=keycustodian'`, func(string) {})
		if strings.Count(said, "object=app%2Fwww;type=private") != 2 {
			t.Errorf("p11tool does not show the key twice:\n%s", said)
		}
	})
}
