package e2e

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/agentcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// clientsSetting is the environment variable with which make clients also runs the recipes for
// programs that Debian does not have.
const clientsSetting = "KEYCUSTODIAN_CLIENTS"

// agentPages has the pages of docs that are about the agent, and the number of recipes in each. Later recipes use the
// keys and files of earlier ones.
var agentPages = []struct {
	name    string
	recipes int
}{
	{"integration/agent.md", 7}, {"integration/agent-pkcs11.md", 6}, {"integration/agent-tls.md", 6},
	{"integration/agent-dnssec.md", 4}, {"integration/agent-vault.md", 4}, {"integration/agent-kubernetes.md", 3},
}

// powerDNSSteps has the headings of the recipes that TestAgent/PowerDNS runs in a separate mount namespace.
var powerDNSSteps = []string{"1. Offer a key to PowerDNS", "2. Assign the key to a zone", "3. Check the result"}

// recipes returns the recipes of agentPages as one script, which prints the heading before each.
func recipes(t *testing.T) string {
	t.Helper()
	if all, err := filepath.Glob(filepath.Join(docs, "*/agent*.md")); err != nil || len(all) != len(agentPages) {
		t.Fatalf("agentPages does not list %v: %v", all, err)
	}
	var script strings.Builder
	for _, page := range agentPages {
		count, guide := 0, readPage(t, page.name)
		for _, b := range guide.blocks {
			if !b.fenced { // an example that cannot be pasted
				continue
			}
			count++
			if page.name == "integration/agent-dnssec.md" && slices.Contains(powerDNSSteps, b.heading) {
				continue
			}
			if b.above != "<!-- make clients -->" || os.Getenv(clientsSetting) != "" {
				fmt.Fprintf(&script, "echo %s\n%s", agentcmd.ShellQuote("== "+b.heading), guide.recordIfShown(b.commands))
			}
		}
		if count != page.recipes {
			t.Fatalf("%s has %d recipes, and agentPages says %d", page.name, count, page.recipes)
		}
	}
	// The manual uses fixed ports and a fixed folder; the test uses free ones.
	text := strings.NewReplacer(
		"/run/www-keys", filepath.Join(publicFolder(t), "keys"),
		"/run/keycustodian-agent/kms", "kms/kms",
		"--kms-key app/etcd &\n", "--kms-key app/etcd &\nnodectl agent --dir kms --env\n", // waits for the socket
	).Replace(script.String())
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
			if line == "== 2. Start nginx" {
				p.Nodes[0].Kill()
			}
		})
		for _, want := range []string{"== 2. Start nginx\n", "\nvault:v1:"} {
			if !strings.Contains(said, want) {
				t.Errorf("%q is missing in\n%s", want, said)
			}
		}
		agent, pkcs11 := readPage(t, "integration/agent.md"), readPage(t, "integration/agent-pkcs11.md")
		agent.shows("agent-start", m.recorded(agent, "mkdir certificates"))
		agent.shows("agent-check", m.recorded(agent, "ssh-add -l"))
		agent.shows("agent-git", m.recorded(agent, "verify-commit"))
		pkcs11.shows("pkcs11-list", m.recorded(pkcs11, "--list-all"))
		pkcs11.shows("pkcs11-check", m.recorded(pkcs11, "-verify www.pub"))
		pkcs11.shows("pkcs11-test", m.recorded(pkcs11, "--test"))
		servers, kubernetes := readPage(t, "integration/agent-tls.md"), readPage(t, "integration/agent-kubernetes.md")
		servers.shows("pkcs11-nginx", m.recorded(servers, "cat nginx.pid"))
		kubernetes.shows("kubernetes-status", m.recorded(kubernetes, "KeyManagementService/Status"))
	})

	// The recipe writes to /etc/pkcs11, of which it gets its own.
	t.Run("PowerDNS", func(t *testing.T) {
		testtier.Programs(t, "pdns_server", "pdnsutil", "drill", "ldns-verify-zone")
		page := readPage(t, "integration/agent-dnssec.md")
		recipe := "trap 'kill $(jobs -p) || true' EXIT\nmount --mkdir -t tmpfs tmpfs /etc/pkcs11\n" +
			page.next("key create") + page.next("pdns_server") + page.recordIfShown(page.next("ldns-verify-zone"))
		for keyType, algorithm := range map[string]string{"ecdsa-p256": "ecdsa256", "rsa-2048": "rsasha256"} {
			own := newPrograms(t, p)
			script := strings.NewReplacer("ecdsa-p256", keyType, "ecdsa256", algorithm, "dns/zone", "dns/"+keyType,
				"/run/dns-keys", filepath.Join(own.home, "keys"), "8053", freePort(t)("8053")).Replace(recipe)
			own.run(t, "exec unshare --mount bash -euxc "+agentcmd.ShellQuote(script), func(string) {})
			page.shows("dnssec-verify", own.recorded(page, "ldns-verify-zone"))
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
