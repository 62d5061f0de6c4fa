package transport

import (
	"container/list"
	"context"
	"net"
	"sync"
)

// budget decides which handshakes may be under way. Before a handshake is done, it is not known
// who the caller is, so budget goes by the source address. Hosts at which a member was seen have
// their own pools.
type budget struct {
	strangers, members stages
	hosts              *recent
}

// stages are the two pools that a handshake goes through. A silent connection costs little, and
// must not keep out clients that speak. So there may be many silent connections, and a newcomer
// closes the oldest.
type stages struct{ silent, begun *pool }

func newBudget() *budget {
	one := func() stages { return stages{newPool(boundsSilent), newPool(boundsHandshakes)} }
	return &budget{strangers: one(), members: one(), hosts: newRecent(maxMemberHosts)}
}

// handshake is a connection that is in one of the stages.
type handshake struct {
	stages
	conn   net.Conn
	source string
	at     *place
}

// enter lets a connection begin its handshake at once. The caller must call leave when the
// handshake has ended, with or without success.
func (b *budget) enter(ctx context.Context, conn net.Conn) (*handshake, error) {
	h := &handshake{stages: b.strangers, conn: conn, source: hostOf(conn.RemoteAddr())}
	if b.hosts.has(h.source) {
		h.stages = b.members
	}
	var err error
	h.at, err = h.silent.enter(ctx, conn, h.source)
	return h, err
}

// begin is called when the client has begun the handshake. It may wait.
func (h *handshake) begin(ctx context.Context) error {
	h.at.leave()
	at, err := h.begun.enter(ctx, h.conn, h.source)
	if err == nil {
		h.at = at
	}
	return err
}

func (h *handshake) leave() { h.at.leave() }

// recent is a small set of hosts that forgets the one seen longest ago.
type recent struct {
	limit int

	mu    sync.Mutex
	order *list.List
	at    map[string]*list.Element
}

func newRecent(limit int) *recent {
	return &recent{limit: limit, order: list.New(), at: map[string]*list.Element{}}
}

func (r *recent) add(host string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e := r.at[host]; e != nil {
		r.order.MoveToBack(e)
		return
	}
	if r.order.Len() >= r.limit {
		delete(r.at, r.order.Remove(r.order.Front()).(string))
	}
	r.at[host] = r.order.PushBack(host)
}

func (r *recent) has(host string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.at[host] != nil
}
