package transport

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// memoryWindow is how many bytes one direction holds before a writer waits.
const memoryWindow = 256 << 10

// memoryConn is one end of a stream. It reads from its own inbox, into which its peer's Write
// puts the data. The network's lock guards everything.
type memoryConn struct {
	memory        *Memory
	host          string
	local, remote memoryAddr
	peer          *memoryConn
	cond          *sync.Cond

	inbox      []memorySegment
	inboxBytes int
	finAt      time.Time // when the peer's close arrives; zero while it is open
	closed     bool
	reset      bool

	readDeadline, writeDeadline memoryDeadline
	arrivalTimer                *time.Timer
	arrivalAt                   time.Time
}

// memorySegment is what one Write sent, readable from at on.
type memorySegment struct {
	arrivesAt time.Time
	data      []byte
}

type memoryDeadline struct {
	at    time.Time
	timer *time.Timer
}

func (d memoryDeadline) expired() bool { return !d.at.IsZero() && !time.Now().Before(d.at) }

func (m *Memory) newConnPairLocked(nearHost string, near memoryAddr, farHost string, far memoryAddr) (*memoryConn, *memoryConn) {
	a := &memoryConn{memory: m, host: nearHost, local: near, remote: far, cond: sync.NewCond(&m.mu)}
	b := &memoryConn{memory: m, host: farHost, local: far, remote: near, cond: sync.NewCond(&m.mu)}
	a.peer, b.peer = b, a
	m.conns[a], m.conns[b] = struct{}{}, struct{}{}
	return a, b
}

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

func (c *memoryConn) readInboxLocked(p []byte) int {
	head := &c.inbox[0]
	n := copy(p, head.data)
	head.data = head.data[n:]
	if len(head.data) == 0 {
		c.inbox = c.inbox[1:]
	}
	c.inboxBytes -= n
	c.peer.cond.Broadcast()
	return n
}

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
		case c.peer.closed && c.memory.canDeliverLocked(c.host, c.peer.host) && c.memory.canDeliverLocked(c.peer.host, c.host):
			return written, c.opError("write", syscall.EPIPE)
		case len(p) == 0:
			return written, nil
		}
		if space := memoryWindow - c.peer.inboxBytes; space > 0 {
			n := min(space, len(p))
			c.sendLocked(p[:n])
			p, written = p[n:], written+n
			continue
		}
		c.cond.Wait()
	}
}

func (c *memoryConn) sendLocked(p []byte) {
	far := c.peer
	far.inbox = append(far.inbox, memorySegment{c.arrivalTimeLocked(), append([]byte(nil), p...)})
	far.inboxBytes += len(p)
	far.cond.Broadcast()
}

// arrivalTimeLocked returns when something sent now reaches the peer: never before what
// was sent earlier.
func (c *memoryConn) arrivalTimeLocked() time.Time {
	at := time.Now().Add(c.memory.delays[hostLink{c.host, c.peer.host}])
	if n := len(c.peer.inbox); n > 0 && c.peer.inbox[n-1].arrivesAt.After(at) {
		at = c.peer.inbox[n-1].arrivesAt
	}
	return at
}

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

// wakeAtLocked makes the reader look again when the next parcel arrives.
func (c *memoryConn) wakeAtLocked(at time.Time) {
	if c.arrivalTimer != nil && c.arrivalAt.Equal(at) {
		return
	}
	if c.arrivalTimer != nil {
		c.arrivalTimer.Stop()
	}
	c.arrivalAt, c.arrivalTimer = at, c.wakeAfter(time.Until(at))
}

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
	c.cond.Broadcast()
	return nil
}

func (c *memoryConn) LocalAddr() net.Addr  { return c.local }
func (c *memoryConn) RemoteAddr() net.Addr { return c.remote }

func (c *memoryConn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "memory", Source: c.local, Addr: c.remote, Err: err}
}
