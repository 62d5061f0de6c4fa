//go:build rig

package rig

import (
	"bytes"
	"context"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// environment runs the machines of the rig's nodes: containers, or namespaces if there is no Docker.
// Both run docker/node.sh, in folders of the same names.
type environment interface {
	// String names the environment for a report.
	String() string
	// api returns the address of a node's API; i counts from 0.
	api(i int) string
	// operator copies the files that docker/setup.sh has made to a folder.
	operator(folder string)
	// replaceAll replaces all machines by blank ones with this kind of device. docker/setup.sh gets only the files of
	// a folder.
	replaceAll(nodes []*proctest.Node, folder, device string)
	// kill ends all processes of a machine at once, stop shuts them down, and start starts the
	// machine again.
	kill(n *proctest.Node)
	stop(n *proctest.Node)
	start(n *proctest.Node)
	pause(n *proctest.Node)
	resume(n *proctest.Node)
	// cut removes a machine from the network of the peers. join puts it back at an address.
	cut(n *proctest.Node)
	join(n *proctest.Node, address string)
	// deafen makes a machine drop all packets from an address, or accept them again.
	deafen(n *proctest.Node, from string, deaf bool)
	// at runs a command on a running machine.
	at(n *proctest.Node, command ...string) string
	// sh runs a script as root in the folders of a machine, which need not run.
	sh(n *proctest.Node, script string, stdin io.Reader) []byte
	// said returns the node's log, or the end of it.
	said(n *proctest.Node) []byte
	// disk mounts a separate disk over a stopped machine's /data, or unmounts it. The files in
	// the folder stay there. It returns the path at which the test sees that disk.
	disk(n *proctest.Node, own bool) string
}

// site returns the name of a node's machine. Nodes that replace one another there have the same
// first letter.
func site(n *proctest.Node) string { return n.Name[:1] }

// environmentSetting is the environment variable that selects containers or namespaces.
const environmentSetting = "KEYCUSTODIAN_ENVIRONMENT"

// hasDocker reports whether Docker can be used.
func hasDocker() bool {
	switch os.Getenv(environmentSetting) {
	case "containers":
		return true
	case "namespaces":
		return false
	}
	return exec.Command("docker", "info").Run() == nil
}

// orderTime limits a command. The longest is a build on a busy machine.
const orderTime = 5 * time.Minute

// order runs a command and returns its output. If it fails, the test ends.
func order(t testing.TB, stdin io.Reader, name string, args ...string) []byte {
	t.Helper()
	var out, said bytes.Buffer
	ctx, cancel := context.WithTimeout(t.Context(), orderTime)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.WaitDelay = time.Second
	cmd.Stdin, cmd.Stdout, cmd.Stderr = stdin, &out, &said
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s %s: %v\n%s%s", name, strings.Join(args, " "), err, out.Bytes()[:min(out.Len(), 2000)], said.String())
	}
	return out.Bytes()
}
