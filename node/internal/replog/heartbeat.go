package replog

import (
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/host"
)

// GuardHeartbeats returns a transport on which only Raft's main loop changes the term and the role.
// The result implements raft.WithPreVote and raft.WithPeers if inner does.
func GuardHeartbeats(inner raft.Transport) host.RaftTransport {
	guard := &heartbeatGuard{
		Transport: inner, toMainLoop: make(chan raft.RPC), heartbeats: make(chan raft.RPC), closed: make(chan struct{}),
	}
	preVote, hasPreVote := inner.(raft.WithPreVote)
	peers, hasPeers := inner.(raft.WithPeers)
	switch {
	case hasPreVote && hasPeers:
		return struct {
			*heartbeatGuard
			raft.WithPreVote
			raft.WithPeers
		}{guard, preVote, peers}
	case hasPreVote:
		return struct {
			*heartbeatGuard
			raft.WithPreVote
		}{guard, preVote}
	case hasPeers:
		return struct {
			*heartbeatGuard
			raft.WithPeers
		}{guard, peers}
	}
	return guard
}

// heartbeatGuard decides which heartbeats may bypass Raft's main loop.
//
// Raft lets the transport handle heartbeats on its own goroutines, so that they do not wait for the
// disk. The handler changes the term and the role without any synchronisation with the loop. A
// deposed leader can then append a command in its successor's term, and a term can go backwards.
//
// Checking the term and the role before calling the handler is not enough, because the loop can
// change both right after the check. The guard therefore calls the handler only while the loop is
// confined to a request that can change neither: one from the leader that the server already
// follows. Those are the requests during which a follower writes entries and snapshots. All other
// heartbeats go through the loop.
type heartbeatGuard struct {
	raft.Transport
	raft            atomic.Pointer[raft.Raft] // nil until Attach
	handleHeartbeat func(raft.RPC)            // Raft's heartbeat handler
	toMainLoop      chan raft.RPC             // unbuffered: once a send completes, the loop is handling the request
	heartbeats      chan raft.RPC
	startOnce       sync.Once
	closeOnce       sync.Once
	closed          chan struct{}
}

// Attach implements host.RaftTransport.
func (g *heartbeatGuard) Attach(r *raft.Raft) { g.raft.Store(r) }

// Consumer implements raft.Transport.
func (g *heartbeatGuard) Consumer() <-chan raft.RPC { return g.toMainLoop }

// SetHeartbeatHandler implements raft.Transport, and starts the guard. raft.NewRaft calls it after its
// last step that can fail. raft.GetConfiguration also calls it, for a Raft that never runs.
func (g *heartbeatGuard) SetHeartbeatHandler(handle func(raft.RPC)) {
	g.handleHeartbeat = handle
	g.Transport.SetHeartbeatHandler(func(heartbeat raft.RPC) {
		select {
		case g.heartbeats <- heartbeat:
		case <-g.closed:
		}
	})
	// A second goroutine would take the heartbeats that the first must handle while the loop is busy.
	g.startOnce.Do(func() { go g.run(g.Transport.Consumer()) })
}

// Close stops the guard, and closes the wrapped transport if that implements raft.WithClose.
func (g *heartbeatGuard) Close() error {
	g.closeOnce.Do(func() { close(g.closed) })
	if closer, ok := g.Transport.(raft.WithClose); ok {
		return closer.Close()
	}
	return nil
}

func (g *heartbeatGuard) run(requests <-chan raft.RPC) {
	for {
		select {
		case <-g.closed:
			return
		case heartbeat := <-g.heartbeats:
			g.deliver(heartbeat)
		case request := <-requests:
			// If the request is the first from its leader, heartbeats would have to wait for it, and a
			// snapshot can take hours. An extra heartbeat makes the server a follower beforehand.
			if heartbeat := impliedHeartbeat(request); heartbeat != nil && !g.isFollowerInTerm(heartbeat.Term) {
				g.deliver(raft.RPC{Command: heartbeat, RespChan: make(chan raft.RPCResponse, 1)})
			}
			g.deliver(request)
		}
	}
}

// deliver passes a request to the loop and waits for the response. Meanwhile it handles the
// heartbeats that can change neither the term nor the role.
func (g *heartbeatGuard) deliver(request raft.RPC) {
	// The loop responds from within the request, and this channel is unbuffered. So the loop cannot
	// proceed to an election or to another request while this goroutine is in g.handle.
	responses := make(chan raft.RPCResponse)
	sender := request.RespChan
	request.RespChan = responses
	select {
	case g.toMainLoop <- request:
	case <-g.closed:
		return
	}

	var heartbeats <-chan raft.RPC // nil while no heartbeat may bypass the loop
	current := impliedHeartbeat(request)
	if current != nil && g.isFollowerInTerm(current.Term) {
		heartbeats = g.heartbeats
	}
	for {
		select {
		case response := <-responses:
			sender <- response
			return
		case heartbeat := <-heartbeats:
			if next := impliedHeartbeat(heartbeat); next != nil && next.Term <= current.Term {
				g.handleHeartbeat(heartbeat)
				continue
			}
			// A later leader exists. Its heartbeat is the loop's next request.
			sender <- <-responses
			g.deliver(heartbeat)
			return
		}
	}
}

// isFollowerInTerm reports whether the server is a follower in the given term.
func (g *heartbeatGuard) isFollowerInTerm(term uint64) bool {
	r := g.raft.Load()
	return r != nil && r.State() == raft.Follower && r.CurrentTerm() == term
}

// impliedHeartbeat returns a heartbeat with the sender and the term of a leader's request. It
// returns nil for requests that do not come from a leader, and for a leadership transfer.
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
