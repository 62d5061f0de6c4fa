//go:build rig

package rig

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// containers are the containers of docker/compose.yaml, which make rig-up starts.
type containers struct {
	t       testing.TB
	version string // version of the engine
}

func newContainers(t testing.TB) *containers {
	return &containers{t, strings.TrimSpace(string(order(t, nil, "docker", "version", "--format", "{{.Server.Version}}")))}
}

func (c *containers) String() string { return "containers of Docker " + c.version }

func container(n *proctest.Node) string { return "custodian-" + site(n) }

func (c *containers) api(i int) string { return fmt.Sprintf("127.0.0.1:%d", 7501+i) }

func (c *containers) docker(args ...string) []byte {
	c.t.Helper()
	return order(c.t, nil, "docker", args...)
}

func (c *containers) operator(folder string) {
	c.t.Helper()
	if len(c.docker("ps", "-aq", "--filter", "name=^custodian-setup$")) == 0 {
		c.t.Fatal("no rig is up: make rig-up first")
	}
	c.docker("cp", "custodian-setup:/operator/.", folder)
}

func (c *containers) replaceAll(_ []*proctest.Node, folder, device string) {
	c.t.Helper()
	order(c.t, nil, "make", "-C", "../../../..", "rig-restore", "FROM="+folder, "DEVICE="+device)
}

func (c *containers) kill(n *proctest.Node)   { c.docker("kill", "-s", "KILL", container(n)) }
func (c *containers) stop(n *proctest.Node)   { c.docker("stop", "-t", "30", container(n)) }
func (c *containers) start(n *proctest.Node)  { c.docker("start", container(n)) }
func (c *containers) pause(n *proctest.Node)  { c.docker("pause", container(n)) }
func (c *containers) resume(n *proctest.Node) { c.docker("unpause", container(n)) }

func (c *containers) cut(n *proctest.Node) {
	c.docker("network", "disconnect", "docker_peers", container(n))
}

func (c *containers) join(n *proctest.Node, address string) {
	c.docker("network", "connect", "--ip", address, "docker_peers", container(n))
}

// deafen runs iptables in a container that shares the node's network, so that the node itself
// needs no right for it.
func (c *containers) deafen(n *proctest.Node, from string, deaf bool) {
	how := map[bool]string{true: "-A", false: "-D"}[deaf]
	c.docker("run", "--rm", "--network", "container:"+container(n), "--cap-add", "NET_ADMIN", "--user", "root", "--entrypoint", "iptables",
		"keycustodian", how, "INPUT", "-s", from, "-j", "DROP")
}

func (c *containers) at(n *proctest.Node, command ...string) string {
	return string(c.docker(append([]string{"exec", container(n)}, command...)...))
}

func (c *containers) sh(n *proctest.Node, script string, stdin io.Reader) []byte {
	c.t.Helper()
	return order(c.t, stdin, "docker", "run", "--rm", "-i", "--user", "root", "--cap-add", "IPC_LOCK",
		"--network", "none", "--volumes-from", container(n), "--entrypoint", "sh",
		"keycustodian", "-euc", script)
}

func (c *containers) said(n *proctest.Node) []byte {
	return order(c.t, nil, "sh", "-c", `exec docker logs "$1" 2>&1`, "sh", container(n))
}

// disk mounts a disk over the volume in the engine's file system, so the engine must run on
// this machine.
func (c *containers) disk(n *proctest.Node, own bool) string {
	c.t.Helper()
	folder := strings.TrimSpace(string(c.docker("volume", "inspect", "--format", "{{.Mountpoint}}", "docker_data-"+site(n))))
	if _, err := os.Stat(folder); err != nil {
		c.t.Fatalf("the test mounts a disk over a volume, which needs root on the engine's machine: %v", err)
	}
	coverDisk(c.t, folder, own)
	return folder
}
