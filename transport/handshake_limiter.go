package transport

import (
	"container/list"
	"context"
	"net"
	"sync"
)

// handshakeLimiter decides which handshakes may be under way. Before a handshake is done, it is not known
// who the caller is, so budget goes by the source address. Hosts at which a member was seen have
// their own pools.
type handshakeLimiter struct {
	strangers, members handshakePools
	memberHosts        *hostLRU
}

// handshakePools are the two pools that a handshake goes through. A silent connection costs little, and
// must not keep out clients that speak. So there may be many silent connections, and a newcomer
// closes the oldest.
type handshakePools struct{ preHello, postHello *connLimiter }

func newHandshakeLimiter() *handshakeLimiter {
	one := func() handshakePools {
		return handshakePools{newConnLimiter(preHelloLimits), newConnLimiter(postHelloLimits)}
	}
	return &handshakeLimiter{strangers: one(), members: one(), memberHosts: newHostLRU(maxMemberHosts)}
}

// pendingHandshake is a connection that is in one of the stages.
type pendingHandshake struct {
	handshakePools
	conn   net.Conn
	source string
	slot   *connSlot
}

// admit lets a connection begin its handshake at once. The caller must call leave when the
// handshake has ended, with or without success.
func (b *handshakeLimiter) admit(ctx context.Context, conn net.Conn) (*pendingHandshake, error) {
	h := &pendingHandshake{handshakePools: b.strangers, conn: conn, source: hostOf(conn.RemoteAddr())}
	if b.memberHosts.contains(h.source) {
		h.handshakePools = b.members
	}
	var err error
	h.slot, err = h.preHello.acquire(ctx, conn, h.source)
	return h, err
}

// moveToPostHello is called when the client has begun the handshake. It may wait.
func (h *pendingHandshake) moveToPostHello(ctx context.Context) error {
	h.slot.release()
	at, err := h.postHello.acquire(ctx, h.conn, h.source)
	if err == nil {
		h.slot = at
	}
	return err
}

func (h *pendingHandshake) release() { h.slot.release() }

// hostLRU is a small set of hosts that forgets the one seen longest ago.
type hostLRU struct {
	limit int

	mu       sync.Mutex
	order    *list.List
	elements map[string]*list.Element
}

func newHostLRU(limit int) *hostLRU {
	return &hostLRU{limit: limit, order: list.New(), elements: map[string]*list.Element{}}
}

func (r *hostLRU) add(host string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e := r.elements[host]; e != nil {
		r.order.MoveToBack(e)
		return
	}
	if r.order.Len() >= r.limit {
		delete(r.elements, r.order.Remove(r.order.Front()).(string))
	}
	r.elements[host] = r.order.PushBack(host)
}

func (r *hostLRU) contains(host string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.elements[host] != nil
}
