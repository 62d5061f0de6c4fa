package unixsocket

import (
	"errors"
	"os"
	"runtime"
	"syscall"
	"testing"
)

func TestBusySocketIsNotStale(t *testing.T) {
	t.Chdir(t.TempDir())
	fd, err := syscall.Socket(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(fd)
	if err := syscall.Bind(fd, &syscall.SockaddrUnix{Name: "socket"}); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Listen(fd, 0); err != nil {
		t.Fatal(err)
	}
	for range 3 { // the first connection fills the backlog
		if stale, err := IsStale("socket"); stale || err == nil {
			t.Fatalf("got %t, %v; want false and an error", stale, err)
		}
	}
}

func TestInaccessibleSocketIsNotStale(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.Chmod(".", 0o755); err != nil {
		t.Fatal(err)
	}
	listener, err := Listen("socket", 0)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	// Root ignores file modes, so access files as nobody on this thread. For other users, this has no effect.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	syscall.Setfsuid(65534)
	defer syscall.Setfsuid(os.Geteuid())
	if stale, err := IsStale("socket"); stale || !errors.Is(err, os.ErrPermission) {
		t.Errorf("got %t, %v; want false and a permission error", stale, err)
	}
}
