package replog

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/host"
)

// GuardHeartbeats wraps a hashicorp/raft transport so that only Raft's main loop changes the
// server's term and role. See [heartbeatGuard] for the race that this prevents. Pass the result to
// [raft.NewRaft], and then call its Attach method.
//
// Raft detects optional features of a transport by type assertion, so the result implements
// [raft.WithPreVote] and [raft.WithPeers] only if inner does.
func GuardHeartbeats(inner raft.Transport) host.RaftTransport {
	return newHeartbeatGuard(inner).withFeaturesOf(inner)
}

func newHeartbeatGuard(inner raft.Transport) *heartbeatGuard {
	return &heartbeatGuard{
		Transport:  inner,
		toMainLoop: make(chan raft.RPC),
		heartbeats: make(chan raft.RPC),
		closed:     make(chan struct{}),

		handleRequest: func(request raft.RPC, deliver func(raft.RPC)) { deliver(request) },
	}
}

// withFeaturesOf returns g with the optional interfaces that inner implements.
func (g *heartbeatGuard) withFeaturesOf(inner raft.Transport) host.RaftTransport {
	preVote, hasPreVote := inner.(raft.WithPreVote)
	peers, hasPeers := inner.(raft.WithPeers)
	switch {
	case hasPreVote && hasPeers:
		return struct {
			*heartbeatGuard
			raft.WithPreVote
			raft.WithPeers
		}{g, preVote, peers}
	case hasPreVote:
		return struct {
			*heartbeatGuard
			raft.WithPreVote
		}{g, preVote}
	case hasPeers:
		return struct {
			*heartbeatGuard
			raft.WithPeers
		}{g, peers}
	}
	return g
}

// A heartbeatGuard is a transport that decides which heartbeats may bypass Raft's main loop.
//
// Raft registers a heartbeat handler that the transport calls on its own goroutines, so that
// heartbeats do not wait while the main loop writes to disk. That handler can change the term and
// the role without synchronising with the main loop. As a result, a deposed leader can append a
// command in its successor's term, and a server's term can go backwards.
//
// It is not enough to check the term and the role before calling the handler, because the main loop can
// change both right after the check. The guard therefore passes requests to the main loop one at a
// time, so that it knows what the loop is doing.
//
// A request from the leader that the server already follows changes neither the term nor the role. Only
// while the loop is busy with such a request does the guard pass heartbeats to the handler. That is
// when the bypass is needed, because these are the slow requests, in which a follower writes entries
// and snapshots. At all other times, heartbeats go through the main loop.
type heartbeatGuard struct {
	raft.Transport
	raft            atomic.Pointer[raft.Raft] // nil until Attach is called
	handleHeartbeat func(raft.RPC)            // Raft's heartbeat handler, which bypasses the main loop
	toMainLoop      chan raft.RPC             // unbuffered, so the loop has the request once a send completes
	heartbeats      chan raft.RPC             // heartbeats from the wrapped transport
	startOnce       sync.Once
	closeOnce       sync.Once
	closed          chan struct{} // closed by stop

	// handleRequest is called for each request other than a heartbeat, while the main loop is handling none.
	handleRequest func(request raft.RPC, deliver func(raft.RPC))
}

// Attach implements [host.RaftTransport]. It lets the guard read the server's term and role. Until
// it is called, all heartbeats go through the main loop.
func (g *heartbeatGuard) Attach(r *raft.Raft) { g.raft.Store(r) }

// Consumer implements [raft.Transport]. Raft's main loop receives its requests from this channel.
func (g *heartbeatGuard) Consumer() <-chan raft.RPC { return g.toMainLoop }

// SetHeartbeatHandler implements [raft.Transport]. It diverts the wrapped transport's heartbeats to
// the guard, and starts the guard's goroutine. [raft.NewRaft] calls it after its last step that can
// fail, so a failed start leaves no goroutine behind.
func (g *heartbeatGuard) SetHeartbeatHandler(handle func(raft.RPC)) {
	g.handleHeartbeat = handle
	g.Transport.SetHeartbeatHandler(func(heartbeat raft.RPC) {
		select {
		case g.heartbeats <- heartbeat:
		case <-g.closed:
		}
	})
	// This method can be called more than once, because [raft.GetConfiguration] also calls it, for a
	// temporary Raft that never runs. Start only one goroutine, because the bypass depends on deliver
	// being the only reader of g.heartbeats while the main loop is busy with a slow request.
	g.startOnce.Do(func() { go g.run(g.Transport.Consumer()) })
}

// stop ends the guard's goroutine.
func (g *heartbeatGuard) stop() { g.closeOnce.Do(func() { close(g.closed) }) }

// Close stops the guard, and closes the wrapped transport if that implements [raft.WithClose].
func (g *heartbeatGuard) Close() error {
	g.stop()
	if closer, ok := g.Transport.(raft.WithClose); ok {
		return closer.Close()
	}
	return nil
}

// run delivers heartbeats and other requests, one at a time, until the guard is closed.
func (g *heartbeatGuard) run(requests <-chan raft.RPC) {
	for {
		select {
		case <-g.closed:
			return
		case heartbeat := <-g.heartbeats:
			g.deliver(heartbeat)
		case request := <-requests:
			// The request may be a snapshot that takes hours. Heartbeats can bypass it only if the
			// server already follows the sender. If the server does not, first deliver a synthetic
			// heartbeat from that sender, which makes the server its follower. The response to that
			// heartbeat is discarded.
			if heartbeat := impliedHeartbeat(request); heartbeat != nil && !g.isFollowerInTerm(heartbeat.Term) {
				g.deliver(raft.RPC{Command: heartbeat, RespChan: make(chan raft.RPCResponse, 1)})
			}
			g.handleRequest(request, g.deliver)
		}
	}
}

// deliver passes a request to the main loop, and relays the response to the sender. While it waits
// for the response, it handles those heartbeats that can change neither the term nor the role.
func (g *heartbeatGuard) deliver(request raft.RPC) {
	// Intercept the response with an unbuffered channel. When the main loop has handled the request, it
	// blocks until this goroutine receives the response. The loop therefore cannot move on to an
	// election or to another request while this goroutine is in g.handleHeartbeat.
	responses := make(chan raft.RPCResponse)
	replyTo := request.RespChan
	request.RespChan = responses
	select {
	case g.toMainLoop <- request:
	case <-g.closed:
		return
	}

	// Heartbeats may bypass the main loop only if the request comes from the leader that the server
	// already follows. Otherwise bypassHeartbeats stays nil, and the select below receives none.
	var bypassHeartbeats <-chan raft.RPC
	current := impliedHeartbeat(request) // used only for its term; nil unless a leader sent the request
	if current != nil && g.isFollowerInTerm(current.Term) {
		bypassHeartbeats = g.heartbeats
	}
	for {
		select {
		case response := <-responses:
			replyTo <- response
			return
		case heartbeat := <-bypassHeartbeats:
			if next := impliedHeartbeat(heartbeat); next != nil && next.Term <= current.Term {
				g.handleHeartbeat(heartbeat)
				continue
			}
			// The heartbeat is from the leader of a later term, so it will change the server's term.
			// Let the current request finish, and then pass the heartbeat to the main loop.
			response := <-responses
			replyTo <- response
			g.deliver(heartbeat)
			return
		}
	}
}

// isFollowerInTerm reports whether the server is a follower in the given term. It returns false
// until Attach has been called.
func (g *heartbeatGuard) isFollowerInTerm(term uint64) bool {
	r := g.raft.Load()
	return r != nil && r.State() == raft.Follower && r.CurrentTerm() == term
}

// impliedHeartbeat returns a heartbeat with the same sender and term as rpc, if rpc is a leader's
// AppendEntries or InstallSnapshot request. For any other request, it returns nil.
func impliedHeartbeat(rpc raft.RPC) *raft.AppendEntriesRequest {
	switch request := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		//lint:ignore SA1019 Raft reads Leader if the sender is too old to set RPCHeader.Addr
		return &raft.AppendEntriesRequest{RPCHeader: request.RPCHeader, Term: request.Term, Leader: request.Leader}
	case *raft.InstallSnapshotRequest:
		//lint:ignore SA1019 Raft reads Leader if the sender is too old to set RPCHeader.Addr
		return &raft.AppendEntriesRequest{RPCHeader: request.RPCHeader, Term: request.Term, Leader: request.Leader}
	}
	return nil
}
