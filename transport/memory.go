package transport

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"syscall"
	"time"
)

// Memory is an in-memory network for tests. It simulates hosts that are connected by buffered,
// TCP-like streams, and lets a test inject partitions, delays and crashes. Use [Memory.Host] to
// obtain the [Network] of each host. A Memory is safe for concurrent use.
//
// It blocks only on mutexes, condition variables, timers and contexts. It therefore works inside a
// testing/synctest bubble, where its delays take no real time. A test with gossip should sleep
// for a minute before the bubble ends, because memberlist's last probe outlives its shutdown.
//
// A partition behaves like TCP over a cut cable: neither side gets an error, dials block, and data
// in transit is held back until the partition is healed.
type Memory struct {
	mu        sync.Mutex                 // guards the whole network, including its listeners and connections
	dialCond  *sync.Cond                 // broadcast when a blocked dial may be able to proceed
	listeners map[string]*memoryListener // open listeners, by "host:port"
	conns     map[*memoryConn]struct{}   // connection ends that have not been closed
	blocked   map[hostLink]bool          // links that are partitioned
	delays    map[hostLink]time.Duration // one-way latencies
	hung      map[string]bool            // by host name; see Hang
	unplugged map[string]bool            // by host name; see Unplug
	lastPort  int                        // the most recently allocated ephemeral port
}

// hostLink identifies one direction of the link between two hosts.
type hostLink struct{ from, to string }

// NewMemory returns a network in which every host can reach every other without delay.
func NewMemory() *Memory {
	m := &Memory{
		listeners: map[string]*memoryListener{},
		conns:     map[*memoryConn]struct{}{},
		blocked:   map[hostLink]bool{},
		delays:    map[hostLink]time.Duration{},
		hung:      map[string]bool{},
		unplugged: map[string]bool{},
		lastPort:  40000, // arbitrary start of the ephemeral ports
	}
	m.dialCond = sync.NewCond(&m.mu)
	return m
}

// Host returns the network as seen from the named host. The name is the host part of its addresses,
// such as "10.0.0.1". Hosts need not be declared, and Host may be called repeatedly with the same name.
func (m *Memory) Host(name string) Network { return memoryHost{m, name} }

// Partition blocks traffic between hosts a and b in both directions.
func (m *Memory) Partition(a, b string) {
	m.updateAndWake(func() {
		m.blocked[hostLink{a, b}] = true
		m.blocked[hostLink{b, a}] = true
	})
}

// PartitionOneWay blocks traffic from one host to another. Dials between the two block whichever
// host dials, since a TCP handshake needs both directions.
func (m *Memory) PartitionOneWay(from, to string) {
	m.updateAndWake(func() { m.blocked[hostLink{from, to}] = true })
}

// Heal removes any partition between hosts a and b, in both directions.
func (m *Memory) Heal(a, b string) {
	m.updateAndWake(func() {
		delete(m.blocked, hostLink{a, b})
		delete(m.blocked, hostLink{b, a})
	})
}

// HealAll removes all partitions and resumes all hung hosts. It does not undo [Memory.Delay] or
// [Memory.Unplug].
func (m *Memory) HealAll() {
	m.updateAndWake(func() {
		clear(m.blocked)
		clear(m.hung)
	})
}

// Isolate partitions host from every other host that currently has a listener or a connection.
func (m *Memory) Isolate(host string) {
	m.updateAndWake(func() {
		others := map[string]bool{}
		for _, l := range m.listeners {
			others[l.host] = true
		}
		for c := range m.conns {
			others[c.host] = true
		}
		for other := range others {
			m.blocked[hostLink{host, other}] = true
			m.blocked[hostLink{other, host}] = true
		}
	})
}

// Delay sets the one-way latency between hosts a and b to d, in both directions. It does not affect
// data that is already in transit.
func (m *Memory) Delay(a, b string, d time.Duration) {
	m.updateAndWake(func() {
		m.delays[hostLink{a, b}] = d
		m.delays[hostLink{b, a}] = d
	})
}

// Drop resets the open connections between hosts a and b. It does not prevent new connections.
func (m *Memory) Drop(a, b string) {
	m.updateAndWake(func() {
		for c := range m.conns {
			link := hostLink{c.host, c.peer.host}
			if link == (hostLink{a, b}) || link == (hostLink{b, a}) {
				c.reset = true
			}
		}
	})
}

// Hang simulates a suspended process or a dead switch port. The host's connections stay open, but
// traffic between it and other hosts is held back, and dials between them block, until
// [Memory.Resume] or [Memory.HealAll] is called.
func (m *Memory) Hang(host string) { m.updateAndWake(func() { m.hung[host] = true }) }

// Resume undoes [Memory.Hang].
func (m *Memory) Resume(host string) { m.updateAndWake(func() { delete(m.hung, host) }) }

// Crash simulates a killed process: it closes the host's listeners and resets its connections.
// The host may listen again afterwards.
func (m *Memory) Crash(host string) {
	m.updateAndWake(func() {
		for addr, l := range m.listeners {
			if l.host == host {
				l.closeLocked(addr)
			}
		}
		for c := range m.conns {
			if c.host == host || c.peer.host == host {
				c.reset = true
			}
		}
	})
}

// Unplug resets the host's connections, and makes dials from and to it fail with ENETUNREACH. After
// [Memory.Crash], by contrast, dials to the host fail with ECONNREFUSED.
func (m *Memory) Unplug(host string) {
	m.updateAndWake(func() {
		m.unplugged[host] = true
		for c := range m.conns {
			if c.host == host || c.peer.host == host {
				c.reset = true
			}
		}
	})
}

// Plug undoes [Memory.Unplug].
func (m *Memory) Plug(host string) { m.updateAndWake(func() { delete(m.unplugged, host) }) }

// updateAndWake calls update with m.mu held. It then wakes all blocked dials, reads and writes, so
// that they check again whether they can proceed.
func (m *Memory) updateAndWake(update func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	update()
	m.dialCond.Broadcast()
	for c := range m.conns {
		c.cond.Broadcast()
	}
}

// canDeliverLocked reports whether traffic currently flows from one host to another. Traffic within
// a host is never held back. The caller must hold m.mu.
func (m *Memory) canDeliverLocked(from, to string) bool {
	if from == to {
		return true
	}
	return !m.hung[from] && !m.hung[to] && !m.blocked[hostLink{from, to}]
}

// canRoundTripLocked reports whether traffic currently flows between hosts a and b in both
// directions. The caller must hold m.mu.
func (m *Memory) canRoundTripLocked(a, b string) bool {
	return m.canDeliverLocked(a, b) && m.canDeliverLocked(b, a)
}

// memoryHost implements [Network] for one host of a [Memory].
type memoryHost struct {
	memory *Memory
	name   string
}

// Listen implements [Network]. The host part of addr must be the host's own name, empty, or a
// wildcard address. Port 0 selects a port automatically.
func (h memoryHost) Listen(addr string) (net.Listener, error) {
	m := h.memory
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, fmt.Errorf("transport: memory: listen: %w", err)
	}
	if host == "" || host == "0.0.0.0" || host == "::" {
		host = h.name
	}
	if host != h.name {
		return nil, fmt.Errorf("transport: memory: listen %s: %w", addr, syscall.EADDRNOTAVAIL)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if port == "0" {
		port = m.allocatePortLocked()
	}
	listenAddr := net.JoinHostPort(host, port)
	if m.listeners[listenAddr] != nil {
		return nil, fmt.Errorf("transport: memory: listen %s: %w", listenAddr, syscall.EADDRINUSE)
	}
	l := &memoryListener{memory: m, host: h.name, addr: memoryAddr(listenAddr), cond: sync.NewCond(&m.mu)}
	m.listeners[listenAddr] = l
	m.dialCond.Broadcast()
	return l, nil
}

// Dial implements [Network]. It blocks while traffic between the two hosts is held back or the
// listener's backlog is full, until ctx is done.
func (h memoryHost) Dial(ctx context.Context, addr string) (net.Conn, error) {
	m := h.memory
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, fmt.Errorf("transport: memory: dial: %w", err)
	}
	if err := m.sleepRoundTrip(ctx, h.name, host); err != nil {
		return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, err)
	}

	// A sync.Cond cannot wait for a context, so wake the loop below when ctx is done.
	stop := context.AfterFunc(ctx, func() { m.updateAndWake(func() {}) })
	defer stop()

	m.mu.Lock()
	defer m.mu.Unlock()
	for {
		if err := ctx.Err(); err != nil {
			return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, err)
		}
		if m.unplugged[h.name] || m.unplugged[host] {
			return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, syscall.ENETUNREACH)
		}
		if m.canRoundTripLocked(h.name, host) {
			l := m.listeners[addr]
			if l == nil {
				return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, syscall.ECONNREFUSED)
			}
			if len(l.queue) < memoryBacklog {
				port := m.allocatePortLocked()
				clientAddr := memoryAddr(net.JoinHostPort(h.name, port))
				client, server := m.newConnPairLocked(h.name, clientAddr, l.host, l.addr)
				l.queue = append(l.queue, server)
				l.cond.Signal()
				return client, nil
			}
		}
		m.dialCond.Wait()
	}
}

// sleepRoundTrip simulates the TCP handshake by sleeping for one round trip between two hosts. It
// returns the context's error if ctx is done first.
func (m *Memory) sleepRoundTrip(ctx context.Context, from, to string) error {
	m.mu.Lock()
	d := m.delays[hostLink{from, to}] + m.delays[hostLink{to, from}]
	m.mu.Unlock()
	if d == 0 {
		return nil
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// allocatePortLocked returns the next ephemeral port number. The caller must hold m.mu.
func (m *Memory) allocatePortLocked() string {
	m.lastPort++
	return strconv.Itoa(m.lastPort)
}

// memoryBacklog is the number of connections that may wait for Accept. Further dials block.
const memoryBacklog = 128

// memoryListener implements [net.Listener] for a [Memory]. It is guarded by memory.mu.
type memoryListener struct {
	memory *Memory
	host   string
	addr   memoryAddr
	cond   *sync.Cond    // signalled when a connection is queued or the listener is closed
	queue  []*memoryConn // server ends of the connections that wait for Accept, oldest first
	closed bool
}

func (l *memoryListener) Accept() (net.Conn, error) {
	l.memory.mu.Lock()
	defer l.memory.mu.Unlock()
	for len(l.queue) == 0 {
		if l.closed {
			return nil, fmt.Errorf("transport: memory: accept: %w", net.ErrClosed)
		}
		l.cond.Wait()
	}
	c := l.queue[0]
	l.queue = l.queue[1:]
	l.memory.dialCond.Broadcast() // the backlog has space again
	return c, nil
}

func (l *memoryListener) Close() error {
	l.memory.mu.Lock()
	defer l.memory.mu.Unlock()
	if l.closed {
		return fmt.Errorf("transport: memory: close listener: %w", net.ErrClosed)
	}
	l.closeLocked(string(l.addr))
	return nil
}

// closeLocked closes the listener, which is registered under addr, and resets the connections that
// have not been accepted. The caller must hold l.memory.mu.
func (l *memoryListener) closeLocked(addr string) {
	l.closed = true
	delete(l.memory.listeners, addr)
	for _, c := range l.queue {
		c.reset, c.peer.reset = true, true
		c.peer.cond.Broadcast()
	}
	l.queue = nil
	l.cond.Broadcast()
	l.memory.dialCond.Broadcast()
}

func (l *memoryListener) Addr() net.Addr { return l.addr }

// memoryAddr implements [net.Addr] for an address of the form "host:port".
type memoryAddr string

func (memoryAddr) Network() string  { return "memory" }
func (a memoryAddr) String() string { return string(a) }

// Connections returns the number of connections between hosts a and b whose end on a has been
// neither closed nor reset. It does not matter which host dialled.
func (m *Memory) Connections(a, b string) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	n := 0
	for c := range m.conns {
		if c.host == a && c.peer.host == b && !c.reset {
			n++
		}
	}
	return n
}
