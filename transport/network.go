package transport

import (
	"context"
	"net"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/deadconn"
)

// Network is how connections are made: [TCP], or a host of a [Memory].
type Network interface {
	// Listen announces on addr, host:port; port 0 chooses one.
	Listen(addr string) (net.Listener, error)
	// Dial connects to addr, host:port, or fails when ctx ends.
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// TCP is the real network.
func TCP() Network { return tcpNetwork{} }

type tcpNetwork struct{}

// deadConnTimeout ends a connection to a member whose host acknowledges nothing. Gossip expects no answer
// to its packets, and would not notice by itself.
const deadConnTimeout = 10 * time.Second

// keepAliveConfig makes the kernel give up a silent connection that was accepted, after about half a
// minute. An idle API or Raft stream would otherwise stay for hours.
func keepAliveConfig() net.KeepAliveConfig {
	return net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 5 * time.Second, Count: 3}
}

func (tcpNetwork) Listen(addr string) (net.Listener, error) {
	config := net.ListenConfig{KeepAliveConfig: keepAliveConfig()}
	return config.Listen(context.Background(), "tcp", addr)
}

func (tcpNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err == nil {
		deadconn.After(conn, deadConnTimeout)
	}
	return conn, err
}

// hostOf returns the host of an address as seen on a connection.
func hostOf(addr net.Addr) string {
	if addr == nil {
		return ""
	}
	host, _, err := net.SplitHostPort(addr.String())
	if err != nil {
		return addr.String()
	}
	return host
}
