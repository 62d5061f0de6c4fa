package deadconn

import (
	"net"
	"syscall"
	"testing"
	"time"
)

func TestTheKernelHasTheLimit(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	conn, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	After(conn, 6*time.Second)
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	for option, want := range map[int]int{userTimeout: 6000, syscall.TCP_KEEPIDLE: 3, syscall.TCP_KEEPINTVL: 1, syscall.TCP_KEEPCNT: 3} {
		raw.Control(func(fd uintptr) {
			if got, err := syscall.GetsockoptInt(int(fd), syscall.IPPROTO_TCP, option); got != want {
				t.Errorf("option %d is %d, want %d: %v", option, got, want, err)
			}
		})
	}
}
