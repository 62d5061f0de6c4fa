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
	SetTimeout(conn, 6*time.Second)
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	for option, want := range map[int]int{tcpUserTimeout: 6000, syscall.TCP_KEEPIDLE: 3, syscall.TCP_KEEPINTVL: 1, syscall.TCP_KEEPCNT: 3} {
		raw.Control(func(fd uintptr) {
			if got, err := syscall.GetsockoptInt(int(fd), syscall.IPPROTO_TCP, option); got != want {
				t.Errorf("option %d is %d, want %d: %v", option, got, want, err)
			}
		})
	}
}

func TestIsIdle(t *testing.T) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	for _, end := range []func(net.Conn){func(c net.Conn) { c.Close() }, func(c net.Conn) { c.Write([]byte{1}) }} {
		other, err := net.Dial("tcp", listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer other.Close()
		conn, err := listener.AcceptTCP()
		if err != nil || !IsIdle(conn) {
			t.Fatalf("a new connection is not idle: %v", err)
		}
		defer conn.Close()
		end(other)
		for began := time.Now(); IsIdle(conn); time.Sleep(time.Millisecond) {
			if time.Since(began) > time.Minute {
				t.Fatal("the connection stays idle")
			}
		}
	}
}
