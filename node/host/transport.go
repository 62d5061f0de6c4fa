package host

import "github.com/hashicorp/raft"

// A RaftTransport wraps a hashicorp/raft transport so that only Raft's main loop changes the term and
// the role. Create one for each raft.Raft with node.GuardHeartbeats.
//
// Without the wrapper, hashicorp/raft handles heartbeats on the transport's goroutine, where a heartbeat that
// changes the term or the role races with the main loop.
type RaftTransport interface {
	raft.Transport
	// Attach associates the transport with its Raft instance. Call it after raft.NewRaft. Until then the
	// transport is safe, but heartbeats wait while a follower writes to its disk.
	Attach(r *raft.Raft)
	// Close stops the transport's goroutine, and closes the wrapped transport if that implements
	// raft.WithClose. Waiting for Raft.Shutdown calls it, unless Raft had already shut itself down.
	Close() error
}
