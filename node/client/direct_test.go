package client

import (
	"context"
	"crypto/tls"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

func TestUnusedDirectConnectionsAreClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := directPool{dial: func(context.Context, string, string) (net.Conn, error) {
			pipe, _ := net.Pipe()
			return tls.Client(pipe, &tls.Config{}), nil
		}}
		take := func() (conn *directConn) {
			for ; conn == nil; synctest.Wait() {
				conn = d.acquire("node")
			}
			return conn
		}
		open := func(conn *directConn) bool { return conn.tcp.SetDeadline(time.Time{}) == nil }
		for range 2 { // the timer also works after it has fired
			busy, idle := take(), take()
			d.release("node", idle, true)
			virtualtime.Sleep(9 * time.Second)
			d.release("node", take(), true)
			if virtualtime.Sleep(9 * time.Second); !open(idle) {
				t.Fatal("a connection is closed 9 s after a use")
			}
			if virtualtime.Sleep(time.Second); open(idle) || !open(busy) {
				t.Fatalf("open 10 s after a use: the idle one %v, the busy one %v", open(idle), open(busy))
			}
			if d.release("node", busy, true); open(busy) {
				t.Fatal("the busy connection stays open after its request")
			}
		}
	})
}
