package applet

import (
	"io"
	"net"
	"syscall"
)

// withQuickACK returns a reader for conn that disables delayed TCP acknowledgements where possible.
// vpcd, the virtual card reader, sends each message in two writes. Nagle's algorithm holds back
// the second until the first is acknowledged, which by default takes 40 ms.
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

// Read sets TCP_QUICKACK before every read, because the kernel resets the option.
func (p *quickACKReader) Read(b []byte) (int, error) {
	_ = p.raw.Control(func(fd uintptr) {
		_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_QUICKACK, 1)
	})
	return p.Conn.Read(b)
}
