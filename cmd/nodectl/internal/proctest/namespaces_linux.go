package proctest

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"syscall"
	"testing"
)

// OwnMountsVariable is set in the environment of a test process that has its own mounts.
const OwnMountsVariable = "KEYCUSTODIAN_OWN_MOUNTS"

// InOwnMounts runs the test again in a process with its own mounts, and with the other
// namespaces in more (CLONE_NEW...). They end with that process, however it ends. Root can make
// them, and other users if the system allows them namespaces. inOwnMounts reports whether this
// is that process.
func InOwnMounts(t *testing.T, more ...uintptr) bool {
	t.Helper()
	if os.Getenv(OwnMountsVariable) != "" {
		return true
	}
	Program(t, "nodectl") // once for all such processes
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	attributes := &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() != 0 {
		attributes.Cloneflags = syscall.CLONE_NEWUSER
		attributes.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		attributes.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	for _, kind := range more {
		attributes.Cloneflags |= kind
	}
	cmd := &exec.Cmd{
		Path: self, Args: []string{self, "-test.v", "-test.run=^" + t.Name() + "$"}, Env: append(os.Environ(), OwnMountsVariable+"=1"),
		Stdout: lineLog{t}, SysProcAttr: attributes,
	}
	cmd.Stderr = cmd.Stdout
	err = startChild(cmd)
	if errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the test needs mounts or a network of its own, and this process may not have them: %v. Run it as root (CAP_SYS_ADMIN), or where users may have namespaces", err)
	}
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		t.Fatal(err)
	}
	return false
}

// lineLog logs the output of the other process.
type lineLog struct{ t *testing.T }

func (l lineLog) Write(p []byte) (int, error) {
	l.t.Logf("%s", bytes.TrimRight(p, "\n"))
	return len(p), nil
}
