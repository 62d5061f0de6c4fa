package transport

import (
	"context"
	"net"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/deadconn"
)

// A Network opens the raw connections on which this package runs TLS. [TCP] returns the real
// network, [Memory.Host] a simulated one for tests, and [NewShared] one that uses the port of the
// program in which a node is embedded.
type Network interface {
	// Listen listens on addr, given as host:port. If the port is 0, a free port is chosen.
	Listen(addr string) (net.Listener, error)
	// Dial connects to addr, given as host:port. It fails if ctx is done first.
	Dial(ctx context.Context, addr string) (net.Conn, error)
}

// TCP returns the [Network] that uses the operating system's TCP sockets.
func TCP() Network { return tcpNetwork{} }

type tcpNetwork struct{}

// deadConnTimeout is how long the remote host may fail to acknowledge data or keep-alive probes
// before the kernel aborts an outgoing connection. Gossip depends on this: it never reads from the
// connection on which it sends packets, so it would not notice the failure by itself. On systems
// other than Linux, the timeout covers only keep-alive probes.
const deadConnTimeout = 10 * time.Second

// keepAliveConfig returns the TCP keep-alive settings for incoming connections. The kernel aborts
// an idle connection about 30 seconds after the remote host stops responding. Without keep-alive
// probes, such an API or Raft connection could stay open for hours.
func keepAliveConfig() net.KeepAliveConfig {
	return net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 5 * time.Second, Count: 3}
}

func (tcpNetwork) Listen(addr string) (net.Listener, error) {
	config := net.ListenConfig{KeepAliveConfig: keepAliveConfig()}
	return config.Listen(context.Background(), "tcp", addr)
}

func (tcpNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	deadconn.SetTimeout(conn, deadConnTimeout) // sets socket options; does not wait
	return conn, nil
}

// hostOf returns the host part of addr. It returns the whole address if that is not of the form
// host:port, and "" if addr is nil.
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
