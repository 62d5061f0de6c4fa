package proctest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Node is one node. It has a folder with its data folder and its device. Its seal secret is
// outside that folder.
type Node struct {
	T                     testing.TB
	Name, Dir, Addr, Seal string
	Program               string   // see Cluster
	Env                   []string // added to the variables of this process
	JoinedLate            bool     // it joined after the cluster had worked for a while
	APIAddress            string   // address for nodectl, of a node in a container; else empty, for its socket

	Cmd    *exec.Cmd
	Exited chan struct{} // closed when Cmd has ended
	State  *os.ProcessState
}

// Configure writes the node's configuration.
func (n *Node) Configure() error {
	level := "debug"
	if _, ok := n.T.(*testing.B); ok {
		level = "info" // the default
	}
	config := fmt.Sprintf("name: %s\ndir: %s\nlisten: %q\nseal-source: file:%s\ndevice: %q\nlog-level: %s\n",
		n.Name, filepath.Join(n.Dir, "data"), n.Addr, n.Seal, "soft:"+n.DevicePath(), level)
	return os.WriteFile(n.Config(), []byte(config), 0o600)
}

// device returns the URI with which a test opens the node's device.
func (n *Node) device() string { return "soft:" + n.DevicePath() + "?seal-source=file:" + n.Seal }

func (n *Node) DevicePath() string { return filepath.Join(n.Dir, "device") }

// LogFile is outside the node's folder, which may be a full disk.
func (n *Node) LogFile() string { return n.Dir + ".log" }

// Socket returns the address of the node's local API.
func (n *Node) Socket() string {
	return cmp.Or(n.APIAddress, "unix:"+filepath.Join(n.Dir, "data", "socket"))
}

// Start runs the node. It must be called on the test's own goroutine.
func (n *Node) Start() {
	n.T.Helper()
	self, err := os.Executable()
	if err != nil {
		n.T.Fatal(err)
	}
	n.start(cmp.Or(n.Program, self), "run", "--config", n.Config())
}

// Run starts another command of nodectl on the machine of a stopped node.
func (n *Node) Run(args ...string) {
	n.T.Helper()
	n.start(Program(n.T, "nodectl"), args...)
}

// start starts a program, and appends its output to the log file.
func (n *Node) start(program string, args ...string) {
	n.T.Helper()
	log, err := os.OpenFile(n.LogFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		n.T.Fatal(err)
	}
	defer log.Close()
	cmd := &exec.Cmd{
		Path: program, Args: append([]string{NodeCommand}, args...), Env: append(os.Environ(), n.Env...),
		Stdout: log, Stderr: log, SysProcAttr: devcmd.ChildAttributes(),
	}
	if err := StartChild(cmd); err != nil {
		n.T.Fatal(err)
	}
	exited := make(chan struct{})
	n.Cmd, n.Exited = cmd, exited
	go func() {
		cmd.Wait()
		n.State = cmd.ProcessState
		close(exited)
	}()
}

func (n *Node) Signal(s syscall.Signal) {
	if err := n.Cmd.Process.Signal(s); err != nil && !errors.Is(err, os.ErrProcessDone) {
		n.T.Errorf("%s: %v: %v", n.Name, s, err)
	}
}

// Kill ends the process as a power cut would, also if it is paused.
func (n *Node) Kill() {
	if n.Cmd == nil {
		return
	}
	n.Signal(syscall.SIGKILL)
	<-n.Exited
}

// Stop tells the process to end, and checks that it does.
func (n *Node) Stop() {
	n.T.Helper()
	n.Signal(syscall.SIGTERM)
	select {
	case <-n.Exited:
		if !n.State.Success() {
			n.T.Errorf("%s ended with %v\n%s", n.Name, n.State, n.LogTail())
		}
	case <-time.After(SettleTime):
		n.T.Errorf("%s does not end\n%s", n.Name, n.LogTail())
	}
}

func (n *Node) Pause()  { n.Signal(syscall.SIGSTOP) }
func (n *Node) Resume() { n.Signal(syscall.SIGCONT) }

// LogTail returns the end of the node's log.
func (n *Node) LogTail() string {
	content, err := os.ReadFile(n.LogFile())
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("--- %s:\n%s", n.Name, content[max(0, len(content)-8<<10):])
}

// AwaitHealth waits until the node reports a health for which wanted returns true.
func (n *Node) AwaitHealth(wanted func(api.Health) bool) {
	n.T.Helper()
	c, err := client.New(client.Config{Addresses: []string{n.Socket()}, Timeout: 5 * time.Second})
	if err != nil {
		n.T.Fatal(err)
	}
	defer c.Close()
	Eventually(n.T, n.Name+" is as it should be", func(ctx context.Context) error {
		select {
		case <-n.Exited:
			n.T.Fatalf("%s has ended: %v\n%s", n.Name, n.State, n.LogTail())
		default:
		}
		var health api.Health
		if _, err := c.Do(ctx, api.HealthState, nil, &health); err != nil || !wanted(health) {
			return fmt.Errorf("%+v, %v\n%s", health, err, n.LogTail())
		}
		return nil
	})
}

// AwaitUnsealed waits until the node has started with its secrets.
func (n *Node) AwaitUnsealed() {
	n.T.Helper()
	// a starting node says that it is sealed
	n.AwaitHealth(func(h api.Health) bool { return h.State != api.StateSealed })
}

// SocketClient returns a client of the node's socket.
func (n *Node) SocketClient() *client.Client {
	n.T.Helper()
	c, err := client.New(client.Config{Addresses: []string{n.Socket()}})
	if err != nil {
		n.T.Fatal(err)
	}
	return c
}

// Enter gives a node a secret over its socket.
func (n *Node) Enter(ctx context.Context, route string, answer any, s *secret.Bytes) (err error) {
	socket := n.SocketClient()
	defer socket.Close()
	s.With(func(p []byte) { _, err = socket.Enter(ctx, route, answer, slices.Clone(p)) })
	return err
}

// Restart starts a node that has ended, and waits until it is ready and has a quorum.
func (n *Node) Restart() {
	n.T.Helper()
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
}

// AwaitExit waits for a process that must end by itself, with one of these exit codes.
func (n *Node) AwaitExit(t *testing.T, codes ...int) string {
	t.Helper()
	select {
	case <-n.Exited:
	case <-time.After(SettleTime):
		t.Fatalf("%s goes on\n%s", n.Name, n.LogTail())
	}
	if !slices.Contains(codes, n.State.ExitCode()) {
		t.Errorf("%s ended with %v\n%s", n.Name, n.State, n.LogTail())
	}
	return n.LogTail()
}

// LoseDevice deletes a node's device, and restarts it with a blank one.
func (n *Node) LoseDevice() {
	n.T.Helper()
	n.Stop()
	if err := os.Remove(n.DevicePath()); err != nil {
		n.T.Fatal(err)
	}
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
}

// Destroy destroys a node's machine: process, data folder, device and seal secret.
func (n *Node) Destroy() {
	n.T.Helper()
	n.Kill()
	n.Cmd = nil
	if err := errors.Join(os.RemoveAll(n.Dir), os.Remove(n.Seal)); err != nil {
		n.T.Fatal(err)
	}
}

func (n *Node) Config() string { return filepath.Join(n.Dir, "config.yaml") }

// LoseLog deletes a stopped node's log.
func (n *Node) LoseLog() {
	n.T.Helper()
	if err := os.RemoveAll(filepath.Join(n.Dir, "data", "raft")); err != nil {
		n.T.Fatal(err)
	}
}
