package applet

import (
	"io"
	"net"
	"syscall"
)

// withQuickACK returns a reader that acknowledges received data at once. vpcd writes a message
// in two pieces, and its kernel holds the second until the first is acknowledged. By
// default this kernel would delay that by 40 ms.
func withQuickACK(conn net.Conn) io.Reader {
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return conn
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return conn
	}
	return &quickACKReader{conn, raw}
}

type quickACKReader struct {
	net.Conn
	raw syscall.RawConn
}

// Read sets the option each time, because the kernel resets it.
func (p *quickACKReader) Read(b []byte) (int, error) {
	_ = p.raw.Control(func(fd uintptr) { _ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_QUICKACK, 1) })
	return p.Conn.Read(b)
}
