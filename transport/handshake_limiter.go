package transport

import (
	"container/list"
	"context"
	"net"
	"sync"
)

// A handshakeLimiter limits the number of incoming TLS handshakes in progress.
//
// Until its handshake is complete, a caller is known only by its remote host. To prevent a flood of
// connections from locking out the cluster's members, the hosts at which a member has been seen are
// counted separately from all other hosts. The server adds a host to memberHosts whenever a connection
// from or to that host has been authenticated as a member's.
type handshakeLimiter struct {
	memberHosts    *hostLRU        // hosts of recent connections with members, in either direction
	memberStages   handshakeStages // for the hosts in memberHosts
	strangerStages handshakeStages // for all other hosts
}

// handshakeStages holds a limiter for each of the two stages of a handshake: before and after the
// ClientHello has arrived. A connection occupies one slot in the [connLimiter] of its current stage.
// A full limiter makes space by evicting, that is, closing, its oldest connection.
//
// The stages are separate so that connections which send nothing cannot displace handshakes in
// progress. Such connections are cheap, so preHello admits many, and evicts the oldest at once when
// it is full. postHello normally admits fewer, and makes new connections wait.
type handshakeStages struct{ preHello, postHello *connLimiter }

func newHandshakeLimiter() *handshakeLimiter {
	newStages := func() handshakeStages {
		return handshakeStages{newConnLimiter(preHelloLimits), newConnLimiter(postHelloLimits)}
	}
	return &handshakeLimiter{
		strangerStages: newStages(),
		memberStages:   newStages(),
		memberHosts:    newHostLRU(maxMemberHosts),
	}
}

// A pendingHandshake is an incoming connection whose handshake is not complete yet.
type pendingHandshake struct {
	handshakeStages // the limiters for strangers or for members, depending on the remote host

	conn   net.Conn
	source string    // the remote host
	slot   *connSlot // in preHello at first, and in postHello after moveToPostHello
}

// admit registers a new connection in the first stage. It does not wait: if the stage is full, an
// older connection is evicted. Unless admit fails, the caller must call [pendingHandshake.release]
// when the handshake has completed or failed.
func (l *handshakeLimiter) admit(ctx context.Context, conn net.Conn) (*pendingHandshake, error) {
	h := &pendingHandshake{handshakeStages: l.strangerStages, conn: conn, source: hostOf(conn.RemoteAddr())}
	if l.memberHosts.contains(h.source) {
		h.handshakeStages = l.memberStages
	}
	var err error
	h.slot, err = h.preHello.acquire(ctx, conn, h.source)
	return h, err
}

// moveToPostHello moves the connection to the second stage once its ClientHello has arrived. If
// that stage is full, it waits for a slot, and fails if it gets none in time or if too many
// connections are waiting already.
func (h *pendingHandshake) moveToPostHello(ctx context.Context) error {
	h.slot.release()
	slot, err := h.postHello.acquire(ctx, h.conn, h.source)
	if err != nil {
		return err
	}
	h.slot = slot
	return nil
}

// release frees the connection's slot, in whichever stage it is. After a failed moveToPostHello, the
// slot has been released already, and release does nothing.
func (h *pendingHandshake) release() { h.slot.release() }

// A hostLRU is a set of hosts with a fixed capacity. It is safe for concurrent use.
type hostLRU struct {
	limit int

	mu       sync.Mutex
	order    *list.List               // of string, least recently added first
	elements map[string]*list.Element // the elements of order, by host
}

func newHostLRU(limit int) *hostLRU {
	return &hostLRU{limit: limit, order: list.New(), elements: map[string]*list.Element{}}
}

// add inserts host, or marks it as the most recent if it is already present. If a new host does not
// fit, the least recently added one is evicted.
func (s *hostLRU) add(host string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.elements[host]; e != nil {
		s.order.MoveToBack(e)
		return
	}
	if s.order.Len() >= s.limit {
		oldest := s.order.Remove(s.order.Front()).(string)
		delete(s.elements, oldest)
	}
	s.elements[host] = s.order.PushBack(host)
}

// contains reports whether host is in the set. It does not affect the eviction order.
func (s *hostLRU) contains(host string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.elements[host] != nil
}
