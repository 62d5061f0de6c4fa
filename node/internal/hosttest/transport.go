// Package hosttest carries the Raft traffic of the host programs that tests simulate. See [NewTransport].
package hosttest

import (
	"context"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/transport"
)

// NewTransport returns a Raft transport that listens at addr on network, which is usually in memory.
func NewTransport(network transport.Network, addr string) (*raft.NetworkTransport, error) {
	listener, err := network.Listen(addr)
	if err != nil {
		return nil, err
	}
	return raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream:  &stream{Listener: listener, network: network},
		MaxPool: 3, Timeout: 2 * time.Second, Logger: hclog.NewNullLogger(),
		MaxRPCsInFlight: 1, // see node.OnRaft
	}), nil
}

// A stream is a raft.StreamLayer on a [transport.Network].
type stream struct {
	net.Listener
	network transport.Network

	mu       sync.Mutex
	accepted []net.Conn
}

// Accept implements net.Listener.
func (s *stream) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.accepted = append(s.accepted, conn)
	}
	return conn, err
}

// Close implements net.Listener. It also closes the accepted connections, which Raft's
// transport leaves open.
func (s *stream) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, conn := range s.accepted {
		conn.Close()
	}
	return s.Listener.Close()
}

// Dial implements raft.StreamLayer.
func (s *stream) Dial(to raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return s.network.Dial(ctx, string(to))
}
