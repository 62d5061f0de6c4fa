package transport_test

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/transport"
)

// host is a program with one port, whose callers say with a first byte what they want.
type host struct {
	listener net.Listener
	custody  *transport.Shared
}

func newHost(t *testing.T) *host {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	h := &host{listener: listener}
	h.custody = transport.NewShared(listener.Addr().String(), func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err == nil {
			_, err = conn.Write([]byte{'c'})
		}
		return conn, err
	})
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			what := make([]byte, 1)
			if _, err := io.ReadFull(conn, what); err == nil && what[0] == 'c' {
				h.custody.Deliver(conn)
				continue
			}
			conn.Write([]byte("the host's own\n"))
			conn.Close()
		}
	}()
	return h
}

// Two nodes call each other over the ports of the programs that they are embedded in. A caller
// without a member's key gets no further there than elsewhere.
func TestASharedPort(t *testing.T) {
	directory := newMembers()
	var hosts []*host
	var servers []*transport.Server
	for range 2 {
		h, identity := newHost(t), newIdentity(t)
		addr := h.listener.Addr().String()
		s, err := transport.Listen(transport.Config{Identity: identity, Network: h.custody, Listen: addr, Directory: directory})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { s.Close() })
		if err := s.Peers().Handle("echo", func(_ context.Context, _ transport.Fingerprint, body []byte) ([]byte, error) { return body, nil }); err != nil {
			t.Fatal(err)
		}
		directory.add(s.Fingerprint(), addr)
		hosts, servers = append(hosts, h), append(servers, s)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	other := transport.Peer{Fingerprint: servers[1].Fingerprint(), Addr: servers[1].Addr()}
	if answer, err := servers[0].Peers().Call(ctx, other, "echo", []byte("hello")); err != nil || string(answer) != "hello" {
		t.Errorf("%q, %v", answer, err)
	}

	plain, err := net.Dial("tcp", other.Addr)
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	plain.Write([]byte{'x'})
	if answer, err := io.ReadAll(plain); err != nil || string(answer) != "the host's own\n" {
		t.Errorf("%q, %v", answer, err)
	}

	directory.remove(servers[0].Fingerprint())
	servers[1].Disconnect(servers[0].Fingerprint())
	if _, err := servers[0].Peers().Call(ctx, other, "echo", []byte("hello")); err == nil {
		t.Error("a stranger is answered on a host's port")
	}
	servers[1].Close()
	again, err := hosts[1].custody.Listen(other.Addr)
	if err != nil {
		t.Errorf("the port is not free after its node was closed: %v", err)
	} else {
		again.Close()
	}
	conn, err := hosts[0].custody.Dial(ctx, other.Addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Read(make([]byte, 1)); err == nil {
		t.Error("a connection to a node that is closed is kept")
	}
}

func TestSharedClosesQueuedConnections(t *testing.T) {
	shared := transport.NewShared("node-a:7400", nil)
	listener, err := shared.Listen(shared.Addr())
	if err != nil {
		t.Fatal(err)
	}
	near, far := net.Pipe()
	defer far.Close()
	if err := shared.Deliver(near); err != nil {
		t.Fatal(err)
	}
	listener.Close()
	far.SetReadDeadline(time.Now())
	if _, err := far.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("a connection that was never accepted is still open: %v", err)
	}
}
