package e2e

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// A node of a released version that runs from a Debian package is upgraded to this version while
// clients make and use keys. When the package is removed the node stops, and its data stays.
//
// Root, dpkg, the user and the scripts are Debian's. In place of systemd this test starts and ends
// the process that the unit names, when the package's scripts call systemctl.
func TestPackageIsUpgraded(t *testing.T) {
	testtier.Programs(t, "git", "chroot", "mmdebstrap")
	testtier.Root(t)
	t.Parallel()
	if testing.Short() {
		t.Skip("takes long: in a short run only TestKillsUnderLoad has processes")
	}
	eachRelease(t, func(t *testing.T, r release) {
		t.Parallel()
		old := r.build()
		m := newDebian(t)
		before, now := m.pack(old, "0.0.0~1"), m.pack(proctest.Program(t, "nodectl"), "0.0.0~2")
		p := proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Program = old })
		n := p.Nodes[0]
		m.dpkg("--install", before)
		if m.asked["start"] > 0 {
			t.Error("the package started a node that nobody configured")
		}
		m.takeOver(n)
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		l := proctest.NewLedger(t)
		stop := p.Load(proctest.Seed(t), l, upgradeClients, nil)
		l.AwaitProgress(p)
		uses := l.Uses()
		if said := m.dpkg("--install", now); strings.Contains(said, "keycustodian: ") {
			t.Errorf("the upgrade warns:\n%s", said)
		}
		if l.Uses() == uses {
			t.Error("no key was used during the upgrade")
		}
		if m.asked["restart"] != 1 {
			t.Errorf("an upgrade restarts the node %d times", m.asked["restart"])
		}
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		if runs, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", n.Cmd.Process.Pid)); err != nil || strings.HasSuffix(runs, " (deleted)") {
			t.Errorf("the former program still runs: %s, %v", runs, err)
		}
		l.AwaitProgress(p)
		m.dpkg("--remove", "keycustodian")
		if proctest.IsOpen(n.Exited) {
			t.Error("the node of a removed package runs")
		}
		l.AwaitProgress(p)
		stop()
		said := m.dpkg("--purge", "keycustodian")
		if !strings.Contains(said, "/var/lib/keycustodian") {
			t.Errorf("a purge does not say what stays:\n%s", said)
		}
		m.dpkg("--install", now)
		m.systemctl("start")
		p.AwaitReady()
		l.States(p)
		l.Revive(p)
		l.Compare(p.AwaitAgreement())
		l.EveryKeyAnswers(p)
	})
}

// debian is the root of a Debian system with one node.
type debian struct {
	t     *testing.T
	root  string
	node  *proctest.Node // after takeOver
	asked map[string]int // how often systemctl was called with each verb
}

// newDebian unpacks a new system.
func newDebian(t *testing.T) *debian {
	t.Helper()
	m := &debian{t: t, root: t.TempDir(), asked: map[string]int{}}
	archive := cached(t, "debian-bookworm-"+runtime.GOARCH+".tar", func(path string) { m.shell(`../../../docker/debian.sh "$1"`, path) })
	m.shell(`
tar -C "$1" --exclude './dev/*' -xf "$2"
chmod 755 "$1"
cd "$1"
: >dev/null
chmod 666 dev/null
mkdir -p run/systemd/system usr/local/bin
mkfifo run/asked run/answer
cat >usr/bin/systemctl <<'END'
#!/bin/sh
echo "$*" >/run/asked
exit "$(cat /run/answer)"
END
chmod 755 usr/bin/systemctl`, m.root, archive)
	return m
}

func (m *debian) shell(script string, args ...string) {
	m.t.Helper()
	if said, err := exec.Command("sh", append([]string{"-euc", script, "sh"}, args...)...).CombinedOutput(); err != nil {
		m.t.Fatalf("%v\n%s", err, said)
	}
}

// packing is held while the packaging tool runs. Two at once would both compile it.
var packing sync.Mutex

// pack makes a package of a program, and returns its path in the system.
func (m *debian) pack(program, version string) string {
	m.t.Helper()
	packing.Lock()
	defer packing.Unlock()
	out := filepath.Join(m.root, "packages", version)
	cmd := exec.Command("go", "run", proctest.Trimpath(), ".", "-out", out, "-program", program, "-version", version)
	cmd.Dir = "../../../packaging"
	if said, err := cmd.CombinedOutput(); err != nil {
		m.t.Fatalf("packaging: %v\n%s", err, said)
	}
	files, err := filepath.Glob(filepath.Join(out, "*.deb"))
	if err != nil || len(files) != 1 {
		m.t.Fatalf("packages: %q, %v", files, err)
	}
	return strings.TrimPrefix(files[0], m.root)
}

// dpkg runs dpkg in the system, and does what its scripts want of systemctl.
func (m *debian) dpkg(args ...string) string {
	m.t.Helper()
	asked, err := os.OpenFile(filepath.Join(m.root, "run/asked"), os.O_RDWR, 0) // also for writing: so it never ends
	if err != nil {
		m.t.Fatal(err)
	}
	defer asked.Close()
	var said strings.Builder
	cmd := exec.Command("chroot", append([]string{m.root, "dpkg"}, args...)...)
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive"}
	cmd.Stdout, cmd.Stderr = &said, &said
	if err := cmd.Start(); err != nil {
		m.t.Fatal(err)
	}
	ended, lines := make(chan error, 1), make(chan string)
	go func() { ended <- cmd.Wait() }()
	go func() {
		for s := bufio.NewScanner(asked); s.Scan(); {
			lines <- s.Text()
		}
	}()
	for {
		select {
		case line := <-lines:
			if err := os.WriteFile(filepath.Join(m.root, "run/answer"), []byte(m.systemctl(strings.Fields(line)...)), 0); err != nil {
				m.t.Fatal(err)
			}
		case err := <-ended:
			if err != nil {
				m.t.Fatalf("dpkg %s: %v\n%s", strings.Join(args, " "), err, said.String())
			}
			return said.String()
		}
	}
}

// systemctl does for the node what systemd does, and returns the exit code.
func (m *debian) systemctl(args ...string) string {
	m.asked[args[0]]++
	runs := m.node != nil && proctest.IsOpen(m.node.Exited)
	switch args[0] {
	case "is-active":
		if !runs {
			return "3"
		}
	case "restart", "disable":
		if runs {
			m.node.Stop()
		}
		if args[0] == "restart" {
			m.node.Start()
		}
	case "start":
		m.node.Start()
	case "daemon-reload", "try-restart": // of the agent, which is not set up
	default:
		m.t.Errorf("systemctl %q is not known here", args)
	}
	return "0"
}

// takeOver moves a node into the system, with the paths of docs/deploy.md, and starts it there.
func (m *debian) takeOver(n *proctest.Node) {
	m.t.Helper()
	unit, err := os.ReadFile(filepath.Join(m.root, "usr/lib/systemd/system/keycustodian.service"))
	if err != nil {
		m.t.Fatal(err)
	}
	setting := func(name string) string {
		found := regexp.MustCompile(`(?m)^` + name + `=(.*)$`).FindSubmatch(unit)
		if found == nil {
			m.t.Fatalf("the unit has no %s", name)
		}
		return string(found[1])
	}
	n.Stop()
	n.Program = filepath.Join(m.t.TempDir(), "unit")
	// The user's ID is the system's own.
	start := fmt.Sprintf("#!/bin/sh\nexec chroot %s setpriv --reuid %[2]s --regid %[2]s --clear-groups --pdeathsig KILL %[3]s\n",
		m.root, setting("User"), setting("ExecStart"))
	config := fmt.Sprintf("name: %s\ndir: /var/lib/keycustodian\nlisten: %q\nsocket: /run/keycustodian/socket\nseal-source: "+
		"file:/var/lib/keycustodian.seal\ndevice: soft:/var/lib/keycustodian/device\n", n.Name, n.Addr)
	if err := proctest.WriteScript(n.Program, start); err != nil {
		m.t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(m.root, "etc/keycustodian/config.yaml"), []byte(config), 0o644); err != nil {
		m.t.Fatal(err)
	}
	m.shell(`
cp -a "$2/data" "$1/var/lib/keycustodian"
rm -f "$1/var/lib/keycustodian/socket"
cp -a "$2/device" "$1/var/lib/keycustodian/device"
cp "$3" "$1/var/lib/keycustodian.seal"
mkdir "$1/run/keycustodian"
chroot "$1" chown -R "$4:$4" /var/lib/keycustodian /var/lib/keycustodian.seal /run/keycustodian
mv "$2" "$2.moved"
mkdir "$2"`, m.root, n.Dir, n.Seal, setting("User"))
	n.APIAddress = "unix:" + filepath.Join(m.root, "run/keycustodian/socket")
	m.node = n
	m.systemctl("start")
}
