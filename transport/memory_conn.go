package transport

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// memoryWindow is the number of unread bytes that a connection buffers in each direction. Like a
// full TCP window, a full buffer makes Write block.
const memoryWindow = 256 << 10

// memoryConn implements [net.Conn] for one end of a connection in a [Memory], the simulated network
// for tests.
//
// Write appends data directly to the inbox of the other end, marked with an arrival time that
// simulates latency. Read returns the data once that time has come, provided that no partition or
// hung host holds it back. All mutable fields are guarded by memory.mu.
type memoryConn struct {
	memory        *Memory
	host          string // name of the host that this end is on
	local, remote memoryAddr
	peer          *memoryConn // the other end
	cond          *sync.Cond  // broadcast when a blocked Read or Write on this end may be able to proceed

	inbox      []memorySegment // data from the peer that is unread or still in transit, oldest first
	inboxBytes int             // bytes added to inbox and not yet read
	finAt      time.Time       // when the peer's close (its TCP FIN) arrives; zero while the peer is open
	closed     bool            // Close was called on this end
	reset      bool            // reads and writes fail with ECONNRESET

	readDeadline, writeDeadline memoryDeadline
	arrivalTimer                *time.Timer // wakes Read when the next segment or the FIN arrives
	arrivalAt                   time.Time   // when arrivalTimer fires
}

// A memorySegment is a chunk of written data, which becomes readable at arrivesAt.
type memorySegment struct {
	arrivesAt time.Time
	data      []byte
}

// memoryDeadline is a read or write deadline. The zero value means no deadline.
type memoryDeadline struct {
	at    time.Time
	timer *time.Timer // wakes blocked calls at the deadline; nil if none was needed
}

func (d memoryDeadline) expired() bool { return !d.at.IsZero() && !time.Now().Before(d.at) }

// newConnPairLocked creates and registers the two ends of a connection, and returns the client's
// end first. The caller must hold m.mu.
func (m *Memory) newConnPairLocked(clientHost string, clientAddr memoryAddr,
	serverHost string, serverAddr memoryAddr) (*memoryConn, *memoryConn) {
	client := &memoryConn{memory: m, host: clientHost, local: clientAddr, remote: serverAddr, cond: sync.NewCond(&m.mu)}
	server := &memoryConn{memory: m, host: serverHost, local: serverAddr, remote: clientAddr, cond: sync.NewCond(&m.mu)}
	client.peer, server.peer = server, client
	m.conns[client], m.conns[server] = struct{}{}, struct{}{}
	return client, server
}

// Read implements [net.Conn]. It returns io.EOF once the peer's close has arrived and all data has
// been read. A reset takes effect at once, even if there is unread data.
func (c *memoryConn) Read(p []byte) (int, error) {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	for {
		switch {
		case c.closed:
			return 0, c.opError("read", net.ErrClosed)
		case c.readDeadline.expired():
			return 0, c.opError("read", os.ErrDeadlineExceeded)
		case c.reset:
			return 0, c.opError("read", syscall.ECONNRESET)
		case len(p) == 0:
			return 0, nil
		}
		// Return the next segment if it has arrived, or EOF if only the FIN is left and has arrived. If
		// either is still in transit, set a timer for it. Healing a partition also wakes this loop.
		if c.memory.canDeliverLocked(c.peer.host, c.host) {
			now := time.Now()
			if len(c.inbox) > 0 {
				if !c.inbox[0].arrivesAt.After(now) {
					return c.readInboxLocked(p), nil
				}
				c.wakeAtLocked(c.inbox[0].arrivesAt)
			} else if !c.finAt.IsZero() {
				if !c.finAt.After(now) {
					return 0, io.EOF
				}
				c.wakeAtLocked(c.finAt)
			}
		}
		c.cond.Wait()
	}
}

// readInboxLocked moves data from the first segment of the inbox to p, and returns the number of
// bytes moved. The inbox must not be empty. The caller must hold c.memory.mu.
func (c *memoryConn) readInboxLocked(p []byte) int {
	head := &c.inbox[0]
	n := copy(p, head.data)
	head.data = head.data[n:]
	if len(head.data) == 0 {
		c.inbox = c.inbox[1:]
	}
	c.inboxBytes -= n
	c.peer.cond.Broadcast() // the peer may be waiting for space to write
	return n
}

// Write implements [net.Conn]. It blocks while the peer's inbox is full. As with TCP, a partition
// does not affect the writer until then.
func (c *memoryConn) Write(p []byte) (int, error) {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	written := 0
	for {
		switch {
		case c.closed:
			return written, c.opError("write", net.ErrClosed)
		case c.writeDeadline.expired():
			return written, c.opError("write", os.ErrDeadlineExceeded)
		case c.reset:
			return written, c.opError("write", syscall.ECONNRESET)
		case c.peer.closed && c.memory.canRoundTripLocked(c.host, c.peer.host):
			// A TCP writer learns of the close only if its data gets through and the peer's reset
			// comes back.
			return written, c.opError("write", syscall.EPIPE)
		case len(p) == 0:
			return written, nil
		}
		if space := memoryWindow - c.peer.inboxBytes; space > 0 {
			n := min(space, len(p))
			c.sendLocked(p[:n])
			p = p[n:]
			written += n
			continue
		}
		c.cond.Wait()
	}
}

// sendLocked appends a copy of p to the peer's inbox. The caller must hold c.memory.mu.
func (c *memoryConn) sendLocked(p []byte) {
	peer := c.peer
	segment := memorySegment{arrivesAt: c.arrivalTimeLocked(), data: append([]byte(nil), p...)}
	peer.inbox = append(peer.inbox, segment)
	peer.inboxBytes += len(p)
	peer.cond.Broadcast()
}

// arrivalTimeLocked returns the time at which something sent now reaches the peer. It does not overtake
// data in transit, even if the latency has been reduced since. The caller must hold c.memory.mu.
func (c *memoryConn) arrivalTimeLocked() time.Time {
	at := time.Now().Add(c.memory.delays[hostLink{c.host, c.peer.host}])
	if n := len(c.peer.inbox); n > 0 && c.peer.inbox[n-1].arrivesAt.After(at) {
		at = c.peer.inbox[n-1].arrivesAt
	}
	return at
}

// Close implements [net.Conn]. It discards this end's unread data. The peer can still read the data
// that was written before, followed by io.EOF.
func (c *memoryConn) Close() error {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	if c.closed {
		return c.opError("close", net.ErrClosed)
	}
	c.closed = true
	c.peer.finAt = c.arrivalTimeLocked()
	for _, timer := range []*time.Timer{c.arrivalTimer, c.readDeadline.timer, c.writeDeadline.timer} {
		if timer != nil {
			timer.Stop()
		}
	}
	delete(c.memory.conns, c)
	c.inbox = nil
	c.cond.Broadcast()
	c.peer.cond.Broadcast()
	return nil
}

// wakeAtLocked arranges for a blocked Read to be woken at the given arrival time, replacing any
// earlier such arrangement. The caller must hold c.memory.mu.
func (c *memoryConn) wakeAtLocked(at time.Time) {
	if c.arrivalTimer != nil && c.arrivalAt.Equal(at) {
		return
	}
	if c.arrivalTimer != nil {
		c.arrivalTimer.Stop()
	}
	c.arrivalAt = at
	c.arrivalTimer = c.wakeAfter(time.Until(at))
}

// wakeAfter starts a timer that wakes the blocked reads and writes on c after d.
func (c *memoryConn) wakeAfter(d time.Duration) *time.Timer {
	return time.AfterFunc(d, func() {
		c.memory.mu.Lock()
		defer c.memory.mu.Unlock()
		c.cond.Broadcast()
	})
}

func (c *memoryConn) SetDeadline(t time.Time) error {
	if err := c.SetReadDeadline(t); err != nil {
		return err
	}
	return c.SetWriteDeadline(t)
}

func (c *memoryConn) SetReadDeadline(t time.Time) error  { return c.setDeadline(&c.readDeadline, t) }
func (c *memoryConn) SetWriteDeadline(t time.Time) error { return c.setDeadline(&c.writeDeadline, t) }

// setDeadline sets d, which is one of c's two deadlines, to t. The zero Time clears the deadline.
func (c *memoryConn) setDeadline(d *memoryDeadline, t time.Time) error {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	if c.closed {
		return c.opError("set deadline", net.ErrClosed)
	}
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	d.at = t
	if !t.IsZero() && time.Until(t) > 0 {
		d.timer = c.wakeAfter(time.Until(t))
	}
	c.cond.Broadcast() // the new deadline may already have passed
	return nil
}

func (c *memoryConn) LocalAddr() net.Addr  { return c.local }
func (c *memoryConn) RemoteAddr() net.Addr { return c.remote }

// opError wraps err in a [net.OpError], as a real network connection does.
func (c *memoryConn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "memory", Source: c.local, Addr: c.remote, Err: err}
}
