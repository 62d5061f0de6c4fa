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

// Memory is a network in memory for tests: hosts with names that the test chooses, joined by
// buffered streams. Nothing in it waits except on locks, condition variables and timers. So it
// works inside testing/synctest bubbles, where its delays cost no real time.
//
// A cut link behaves like TCP over a cut wire: bytes under way are held back and arrive after
// Heal, dials wait, and neither side is told.
type Memory struct {
	mu        sync.Mutex
	dialCond  *sync.Cond
	listeners map[string]*memoryListener
	conns     map[*memoryConn]struct{}
	blocked   map[hostLink]bool
	delays    map[hostLink]time.Duration
	hung      map[string]bool
	unplugged map[string]bool
	lastPort  int
}

// hostLink is one direction between two hosts.
type hostLink struct{ from, to string }

// NewMemory returns a network on which every host reaches every other.
func NewMemory() *Memory {
	m := &Memory{
		listeners: map[string]*memoryListener{},
		conns:     map[*memoryConn]struct{}{},
		blocked:   map[hostLink]bool{},
		delays:    map[hostLink]time.Duration{},
		hung:      map[string]bool{},
		unplugged: map[string]bool{},
		lastPort:  40000,
	}
	m.dialCond = sync.NewCond(&m.mu)
	return m
}

// Host returns the network as seen by the host of that name, such as
// "10.0.0.1". It may be called again for the same host.
func (m *Memory) Host(name string) Network { return memoryHost{m, name} }

// Partition cuts both directions between two hosts.
func (m *Memory) Partition(a, b string) {
	m.updateAndWake(func() { m.blocked[hostLink{a, b}], m.blocked[hostLink{b, a}] = true, true })
}

// PartitionOneWay holds back what one host sends to the other. Dials between them wait in either
// direction, since a handshake needs both.
func (m *Memory) PartitionOneWay(from, to string) {
	m.updateAndWake(func() { m.blocked[hostLink{from, to}] = true })
}

// Heal repairs both directions between two hosts.
func (m *Memory) Heal(a, b string) {
	m.updateAndWake(func() { delete(m.blocked, hostLink{a, b}); delete(m.blocked, hostLink{b, a}) })
}

// HealAll repairs every cut link and resumes every hung host. Delays stay.
func (m *Memory) HealAll() {
	m.updateAndWake(func() { clear(m.blocked); clear(m.hung) })
}

// Isolate cuts a host off from every host that listens or is connected now.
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
			m.blocked[hostLink{host, other}], m.blocked[hostLink{other, host}] = true, true
		}
	})
}

// Delay makes every byte between two hosts take d in each direction; bytes
// already under way keep their time.
func (m *Memory) Delay(a, b string, d time.Duration) {
	m.updateAndWake(func() { m.delays[hostLink{a, b}], m.delays[hostLink{b, a}] = d, d })
}

// Drop resets the connections that are open between two hosts. New ones can be
// made at once.
func (m *Memory) Drop(a, b string) {
	m.updateAndWake(func() {
		for c := range m.conns {
			if c.host == a && c.peer.host == b || c.host == b && c.peer.host == a {
				c.reset = true
			}
		}
	})
}

// Hang makes a host silent: what it sends and what is sent to it is held back,
// its connections stay open, and dials to it wait. It is a stopped process or
// a dead switch port.
func (m *Memory) Hang(host string) { m.updateAndWake(func() { m.hung[host] = true }) }

// Resume ends Hang.
func (m *Memory) Resume(host string) { m.updateAndWake(func() { delete(m.hung, host) }) }

// Crash closes a host's listeners and resets its connections, as the kernel
// does for a killed process. The host may listen again.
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

// Unplug resets a host's connections, and fails every dial from it and to it. Unlike after Crash,
// a dial is not told that the host refuses.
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

// Plug ends Unplug.
func (m *Memory) Plug(host string) { m.updateAndWake(func() { delete(m.unplugged, host) }) }

// updateAndWake runs f under the lock and wakes everything that may have waited for it.
func (m *Memory) updateAndWake(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
	m.dialCond.Broadcast()
	for c := range m.conns {
		c.cond.Broadcast()
	}
}

func (m *Memory) canDeliverLocked(from, to string) bool {
	return from == to || !m.hung[from] && !m.hung[to] && !m.blocked[hostLink{from, to}]
}

type memoryHost struct {
	memory *Memory
	name   string
}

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
	full := net.JoinHostPort(host, port)
	if m.listeners[full] != nil {
		return nil, fmt.Errorf("transport: memory: listen %s: %w", full, syscall.EADDRINUSE)
	}
	l := &memoryListener{memory: m, host: h.name, addr: memoryAddr(full), cond: sync.NewCond(&m.mu)}
	m.listeners[full] = l
	m.dialCond.Broadcast()
	return l, nil
}

func (h memoryHost) Dial(ctx context.Context, addr string) (net.Conn, error) {
	m := h.memory
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, fmt.Errorf("transport: memory: dial: %w", err)
	}
	if err := m.sleepRoundTrip(ctx, h.name, host); err != nil {
		return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, err)
	}
	defer context.AfterFunc(ctx, func() { m.updateAndWake(func() {}) })()
	m.mu.Lock()
	defer m.mu.Unlock()
	for {
		if err := ctx.Err(); err != nil {
			return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, err)
		}
		if m.unplugged[h.name] || m.unplugged[host] {
			return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, syscall.ENETUNREACH)
		}
		if m.canDeliverLocked(h.name, host) && m.canDeliverLocked(host, h.name) {
			l := m.listeners[addr]
			if l == nil {
				return nil, fmt.Errorf("transport: memory: dial %s: %w", addr, syscall.ECONNREFUSED)
			}
			if len(l.queue) < memoryBacklog {
				near, far := m.newConnPairLocked(h.name, memoryAddr(net.JoinHostPort(h.name, m.allocatePortLocked())), l.host, l.addr)
				l.queue = append(l.queue, far)
				l.cond.Signal()
				return near, nil
			}
		}
		m.dialCond.Wait()
	}
}

// sleepRoundTrip waits for the time that it takes to set up a connection.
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

func (m *Memory) allocatePortLocked() string {
	m.lastPort++
	return strconv.Itoa(m.lastPort)
}

// memoryBacklog is how many connections wait for Accept before dials wait too.
const memoryBacklog = 128

type memoryListener struct {
	memory *Memory
	host   string
	addr   memoryAddr
	cond   *sync.Cond
	queue  []*memoryConn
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
	l.memory.dialCond.Broadcast()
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

// closeLocked is called under the lock. Connections nobody accepted are reset.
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

type memoryAddr string

func (memoryAddr) Network() string  { return "memory" }
func (a memoryAddr) String() string { return string(a) }

// Connections returns how many connections are open between two hosts, seen
// from the first.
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
