package host

import "github.com/hashicorp/raft"

// RaftTransport is a hashicorp/raft transport on which only Raft's main loop changes the term and
// the role. node.GuardHeartbeats creates it. It serves one raft.Raft.
type RaftTransport interface {
	raft.Transport
	// Attach tells the transport which Raft it serves. Call it after raft.NewRaft. Until then the
	// transport is safe, but heartbeats wait while a follower writes to its disk.
	Attach(r *raft.Raft)
	// Close stops the transport's goroutine, and closes the wrapped transport if that implements
	// raft.WithClose. Waiting for Raft.Shutdown calls it, unless Raft had already shut itself down.
	Close() error
}
