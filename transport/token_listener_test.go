package transport

import (
	"net"
	"testing"
	"testing/synctest"
)

// pipes accepts connections on which one byte arrives.
type pipes struct{ net.Listener }

func (pipes) Accept() (net.Conn, error) {
	near, far := net.Pipe()
	go far.Write([]byte{0})
	return near, nil
}

func TestAClientsConnectionsAreLimitedAndSafeWhileBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewTokenListener(pipes{})
		l.authenticated.connLimits = tokenListenerLimits(2, 0)
		request := func(client string, admitted bool) *TokenConn {
			t.Helper()
			conn, _ := l.Accept()
			conn.Read(make([]byte, 1))
			c := conn.(*TokenConn)
			if err := c.MarkAuthenticated(client); (err == nil) != admitted {
				t.Fatalf("client %s: %v, want admitted: %v", client, err, admitted)
			}
			return c
		}
		first := request("a", true)
		first.MarkIdle()
		first.MarkAuthenticated("a")
		request("a", false)
		second := request("b", true)
		request("c", false)
		first.MarkIdle()
		if request("c", true); first.ctx.Err() == nil || second.ctx.Err() != nil {
			t.Error("the idle connection was not the one to be closed")
		}
		second.Close()
		request("d", true)
	})
}
