package unixsocket

import (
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
