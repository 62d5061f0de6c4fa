//go:build !linux

package applet

import (
	"io"
	"net"
)

// withQuickACK returns conn unchanged, because TCP_QUICKACK is specific to Linux.
func withQuickACK(conn net.Conn) io.Reader { return conn }
