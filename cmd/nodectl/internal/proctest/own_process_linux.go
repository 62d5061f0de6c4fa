package proctest

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// OwnProcessVariable is set in the environment of a process that runs one test for another process.
const OwnProcessVariable = "KEYCUSTODIAN_OWN_PROCESS"

// InOwnProcess runs a test again in a process of its own, in parallel with other tests. There it
// may set environment variables. InOwnProcess reports whether this is that process.
func InOwnProcess(t *testing.T) bool {
	t.Helper()
	if os.Getenv(OwnProcessVariable) != "" {
		return true
	}
	t.Parallel()
	if err := runAgain(t, &syscall.SysProcAttr{}); err != nil {
		t.Fatal(err)
	}
	return false
}

// InOwnMounts runs a test again in a process with its own mounts, and with the other namespaces in
// more (CLONE_NEW...). They end with that process, however it ends. Root can make them, and other
// users if the system allows them namespaces. InOwnMounts reports whether this is that process.
func InOwnMounts(t *testing.T, more ...uintptr) bool {
	t.Helper()
	if os.Getenv(OwnProcessVariable) != "" {
		return true
	}
	if os.Getenv(programsVariable) != "" {
		Program(t, "nodectl") // once for all such processes
	}
	attributes := &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	if os.Geteuid() != 0 {
		attributes.Cloneflags = syscall.CLONE_NEWUSER
		attributes.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		attributes.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	for _, kind := range more {
		attributes.Cloneflags |= kind
	}
	err := runAgain(t, attributes)
	if errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the test needs mounts or a network of its own, and this process may not have them: %v. "+
			"Run it as root (CAP_SYS_ADMIN), or where users may have namespaces", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return false
}

// InOwnNetwork is InOwnMounts with a network that has only loopback. It is for nodes with recorded
// addresses, which other processes of this machine may use, and for [StartBrowser].
func InOwnNetwork(t *testing.T) bool {
	t.Helper()
	if testing.Short() {
		t.Skip("takes long: in a short run only TestKillsUnderLoad has processes")
	}
	if !InOwnMounts(t, syscall.CLONE_NEWNET) {
		return false
	}
	if out, err := exec.Command("ip", "link", "set", "lo", "up").CombinedOutput(); err != nil {
		t.Fatalf("ip link set lo up: %v: %s", err, out)
	}
	return true
}

// runAgain runs the test in another process, and logs its output.
func runAgain(t *testing.T, attributes *syscall.SysProcAttr) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	pattern := "^" + strings.ReplaceAll(regexp.QuoteMeta(t.Name()), "/", "$/^") + "$"
	cmd := exec.Command(self, "-test.v", "-test.run="+pattern)
	attributes.Pdeathsig = syscall.SIGKILL
	cmd.Env, cmd.SysProcAttr = append(os.Environ(), OwnProcessVariable+"=1"), attributes
	cmd.Stdout, cmd.Stderr = lineLog{t}, lineLog{t}
	if err := StartChild(cmd); err != nil {
		return err
	}
	return cmd.Wait()
}

// lineLog logs the output of the other process.
type lineLog struct{ t *testing.T }

func (l lineLog) Write(p []byte) (int, error) {
	l.t.Logf("%s", bytes.TrimRight(p, "\n"))
	return len(p), nil
}
