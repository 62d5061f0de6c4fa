//go:build rig

package rig

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// namespaces are machines made of this process's namespaces. Each has its own network, mounts
// and processes, read access to this machine's system, and the folders that a container has.
// All of it ends with this process, which for that purpose has namespaces of its own.
type namespaces struct {
	t      testing.TB
	dir    string
	begun  map[string]*host // by the node's name
	device string
}

// host is a started machine.
type host struct {
	cmd  *exec.Cmd
	root string        // folder with its files, as this process sees them
	gone chan struct{} // closed when all its processes have ended
	err  error         // error with which it ended
}

// machineScript starts a machine. Its arguments are an empty folder for the machine's root,
// then pairs of a folder here and its path there, "--", and the command to run.
const machineScript = `
exec 3<&0
root=$1; shift
mount -t tmpfs machine "$root"
mkdir "$root/changes" "$root/work" "$root/root"
mount -t overlay machine -o "lowerdir=/,upperdir=$root/changes,workdir=$root/work" "$root/root"
cd "$root/root"
mount -t proc proc proc
mount --rbind /dev dev
mount -t tmpfs run run
mount -t tmpfs tmp tmp
mkdir run/pcscd
while [ "$1" != -- ]; do
	mkdir -p ".$2"
	mount --bind "$1" ".$2"
	shift 2
done
shift
: >made
chroot . "$@" <&3 3<&- &
wait $!`

func newNamespaces(t testing.TB) *namespaces {
	t.Helper()
	m := &namespaces{t: t, dir: t.TempDir(), begun: map[string]*host{}, device: cmp.Or(os.Getenv("DEVICE"), "smartcard-hsm")}
	program, err := filepath.Abs(cmp.Or(os.Getenv(rigProgram), "../../../../bin/nodectl"))
	if err != nil {
		t.Fatal(err)
	}
	order(t, nil, "sh", "-euc", `
mount -t proc proc /proc
mount -t tmpfs run /run
ip link set lo up
for net in "peers 10.74.0.1" "edge 10.75.0.1"; do
	set -- $net "$@"
	ip link add $1 type bridge
	ip addr add $2/24 dev $1
	ip link set $1 up
	shift 2
done
cd "$1"
mkdir bin operator run
cp "$OLDPWD"/../../../../docker/*.sh bin
cp "$2" bin/nodectl`, "sh", m.dir, program)
	t.Cleanup(func() {
		for _, machine := range m.begun {
			machine.end()
		}
	})
	return m
}

func (m *namespaces) String() string { return "network namespaces of one machine, without Docker" }

func (m *namespaces) api(i int) string { return fmt.Sprintf("10.75.0.%d:7500", 11+i) }

func (m *namespaces) path(elements ...string) string {
	return filepath.Join(append([]string{m.dir}, elements...)...)
}

// lastByte returns the last byte of both first addresses of a machine, as in
// docker/compose.yaml.
func lastByte(n *proctest.Node) int { return 11 + slices.Index(rigNodes, site(n)) }

// plug gives a node's machine its folders and its two networks.
func (m *namespaces) plug(n *proctest.Node) {
	m.t.Helper()
	order(m.t, nil, "sh", "-euc", `
mkdir "$1" "$1/data" "$1/beside"
ip netns add "$2"
ip netns exec "$2" ip link set lo up
for net in "peers 10.74.0" "edge 10.75.0"; do
	set -- "$1" "$2" "$3" $net
	ip link add "$2-$4" type veth peer name $4 netns "$2"
	ip link set "$2-$4" master $4 up
	ip netns exec "$2" ip addr add $5.$3/24 dev $4
	ip netns exec "$2" ip link set $4 up
done`, "sh", m.path(site(n)), site(n), strconv.Itoa(lastByte(n)))
}

// begin starts a machine, with a network and folders, and its command.
func (m *namespaces) begin(network string, folders []string, stdin io.Reader, out, said io.Writer, command ...string) *host {
	m.t.Helper()
	root, err := os.MkdirTemp(m.path("run"), "")
	if err != nil {
		m.t.Fatal(err)
	}
	args := []string{"unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-euc", machineScript, "sh", root, m.path("bin"), "/usr/local/bin"}
	args = append(append(append(args, folders...), "--"), command...)
	if network != "" {
		args = append([]string{"ip", "netns", "exec", network}, args...)
	}
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, out, said
	if err := cmd.Start(); err != nil {
		m.t.Fatal(err)
	}
	there := &host{cmd: cmd, root: filepath.Join(root, "root"), gone: make(chan struct{})}
	go func() {
		there.err = cmd.Wait()
		close(there.gone)
	}()
	return there
}

// init returns the first process of a running machine. All others end with it.
func (m *host) init() int {
	out, _ := exec.Command("pgrep", "-P", strconv.Itoa(m.cmd.Process.Pid)).Output()
	pid, err := strconv.Atoi(strings.TrimSpace(string(out)))
	if err != nil {
		return m.cmd.Process.Pid // it has ended, or has not started yet
	}
	return pid
}

// end ends a machine at once, and returns when all its processes have ended.
func (m *host) end() {
	if proctest.IsOpen(m.gone) {
		_ = syscall.Kill(m.init(), syscall.SIGKILL)
	}
	<-m.gone
}

func (m *namespaces) folders(n *proctest.Node) []string {
	return []string{m.path(site(n), "data"), "/data", m.path(site(n), "beside"), "/beside"}
}

func (m *namespaces) start(n *proctest.Node) {
	m.t.Helper()
	switch there := m.begun[site(n)]; {
	case there == nil:
		m.plug(n)
	case proctest.IsOpen(there.gone):
		return
	}
	log, err := os.OpenFile(m.path(site(n), "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		m.t.Fatal(err)
	}
	defer log.Close()
	m.begun[site(n)] = m.begin(site(n), m.folders(n), nil, log, log, "env",
		"-i", "PATH="+machinePath, "HOME=/data", "DEVICE="+m.device, "TAKES="+os.Getenv("TAKES"),
		"TYPES=ecdsa-p256,aes-256", "NAME="+site(n), fmt.Sprintf("PEER=10.74.0.%d", lastByte(n)), fmt.Sprintf("EDGE=10.75.0.%d", lastByte(n)), "node.sh")
	proctest.Eventually(m.t, "there is a machine for "+n.Name, func(context.Context) error {
		there := m.begun[site(n)]
		_, err := os.Stat(fmt.Sprintf("/proc/%d/root%s/made", there.init(), there.root))
		return err
	})
}

const machinePath = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

func (m *namespaces) kill(n *proctest.Node) { m.begun[site(n)].end() }

func (m *namespaces) stop(n *proctest.Node) {
	m.t.Helper()
	there := m.begun[site(n)]
	if !proctest.IsOpen(there.gone) {
		return // it ended by itself
	}
	m.at(n, "pkill", "-TERM", "-f", " run --config /beside/config.yaml")
	select {
	case <-there.gone:
	case <-time.After(30 * time.Second):
		m.t.Errorf("%s does not end", n.Name)
		there.end()
	}
}

func (m *namespaces) pause(n *proctest.Node)  { m.at(n, "sh", "-c", "kill -STOP -1") }
func (m *namespaces) resume(n *proctest.Node) { m.at(n, "sh", "-c", "kill -CONT -1") }

func (m *namespaces) cut(n *proctest.Node) {
	order(m.t, nil, "ip", "link", "set", site(n)+"-peers", "down")
}

func (m *namespaces) join(n *proctest.Node, address string) {
	order(m.t, nil, "ip", "netns", "exec", site(n), "sh", "-euc", `ip addr flush dev peers && ip addr add "$1"/24 dev peers`, "sh", address)
	order(m.t, nil, "ip", "link", "set", site(n)+"-peers", "up")
}

func (m *namespaces) deafen(n *proctest.Node, from string, deaf bool) {
	how := map[bool]string{true: "-A", false: "-D"}[deaf]
	order(m.t, nil, "ip", "netns", "exec", site(n), "iptables", how, "INPUT", "-s", from, "-j", "DROP")
}

func (m *namespaces) at(n *proctest.Node, command ...string) string {
	m.t.Helper()
	there := m.begun[site(n)]
	enter := []string{"-t", strconv.Itoa(there.init()), "--mount", "--net", "--pid", "--", "chroot", there.root, "env", "-i", "PATH=" + machinePath}
	return string(order(m.t, nil, "nsenter", append(enter, command...)...))
}

func (m *namespaces) sh(n *proctest.Node, script string, stdin io.Reader) []byte {
	m.t.Helper()
	return m.run(m.folders(n), stdin, "sh", "-euc", script)
}

// run runs one command on a machine without a network.
func (m *namespaces) run(folders []string, stdin io.Reader, command ...string) []byte {
	m.t.Helper()
	var out, said bytes.Buffer
	there := m.begin("", folders, stdin, &out, &said, command...)
	if <-there.gone; there.err != nil {
		m.t.Fatalf("%s: %v\n%s", strings.Join(command, " "), there.err, said.String())
	}
	return out.Bytes()
}

func (m *namespaces) said(n *proctest.Node) []byte {
	m.t.Helper()
	said, err := os.ReadFile(m.path(site(n), "log"))
	if err != nil {
		m.t.Fatal(err)
	}
	return said
}

func (m *namespaces) disk(n *proctest.Node, own bool) string {
	coverDisk(m.t, m.path(site(n), "data"), own)
	return m.path(site(n), "data")
}

func (m *namespaces) replaceAll(nodes []*proctest.Node, folder, _ string) {
	m.t.Helper()
	for _, n := range nodes {
		m.kill(n)
		order(m.t, nil, "find", m.path(site(n), "data"), m.path(site(n), "beside"), m.path("operator"), "-mindepth", "1", "-delete")
	}
	order(m.t, nil, "cp", "-a", folder+"/.", m.path("operator"))
	for _, n := range nodes {
		m.start(n)
	}
}

// operator first makes the cluster with docker/setup.sh, once every node answers.
func (m *namespaces) operator(folder string) {
	m.t.Helper()
	folders := []string{m.path("operator"), "/operator"}
	for _, name := range rigNodes {
		folders = append(folders, m.path(name, "beside"), "/nodes/"+name)
	}
	for _, name := range rigNodes {
		n := &proctest.Node{Name: name}
		proctest.Eventually(m.t, name+" answers", func(context.Context) error {
			if !proctest.IsOpen(m.begun[name].gone) {
				m.t.Fatalf("%s has ended:\n%s", name, m.said(n))
			}
			if _, err := os.Stat(m.path(name, "beside", "socket")); err != nil {
				return err
			}
			return nil
		})
	}
	m.run(folders, nil, "setup.sh")
	order(m.t, nil, "cp", "-a", m.path("operator")+"/.", folder)
}
