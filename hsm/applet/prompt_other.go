//go:build !linux

package applet

import (
	"io"
	"net"
)

func withQuickACK(conn net.Conn) io.Reader { return conn }
