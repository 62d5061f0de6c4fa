package client

import (
	"context"
	"net"
	"net/http"
	"time"
)

// SetAliveTimeout sets how long a request waits before its node is asked for a sign of life, and
// how long that may take.
func (c *Client) SetAliveTimeout(silence, aliveTimeout time.Duration) {
	c.probeDelay, c.probeTimeout = silence, aliveTimeout
}

// SetTransport replaces the transport for requests.
func (c *Client) SetTransport(transport http.RoundTripper) {
	c.http.Transport = transport
	if c.direct.dial != nil {
		c.direct.dial = func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed }
	}
}

// IdleDirect returns the number of idle direct connections to an address.
func (c *Client) IdleDirect(address string) (count int) {
	c.direct.mu.Lock()
	defer c.direct.mu.Unlock()
	for _, conn := range c.direct.conns[address] {
		if conn.idle {
			count++
		}
	}
	return count
}

// Soon is how long a use of a key waits before the next node is asked too.
const Soon = minHedgeDelay

// AwaitRefresh returns when the refresh in the background has ended.
func (c *Client) AwaitRefresh() { c.refresher.wait(true) }

// SetProbeTransport replaces the transport for liveness probes.
func (c *Client) SetProbeTransport(transport http.RoundTripper) { c.probe.Transport = transport }

// SetListed sets the addresses that ClusterFile.Config would record.
func (c *Config) SetListed(addresses ...string) { c.listed = addresses }
