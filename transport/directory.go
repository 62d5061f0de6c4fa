package transport

// A Directory tells a [Server] which keys belong to the members and clients of the cluster. A node
// implements it on top of its replicated state.
//
// Its methods are called concurrently, including during TLS handshakes, so they must not block.
type Directory interface {
	// IsMember reports whether f is the key of a current member, voting or not. Members may use
	// Raft, peer RPC and gossip.
	IsMember(f Fingerprint) bool

	// IsClient reports whether f is the key of a registered client or operator. The number of API
	// connections from such keys has its own limit, so that unknown callers cannot crowd them out. The
	// result grants no permissions.
	IsClient(f Fingerprint) bool

	// WasMember reports whether f is the key of a member that has been removed. Such a caller is
	// refused like any other non-member, but is also notified of its removal.
	WasMember(f Fingerprint) bool

	// MemberAt returns the fingerprint of the member whose address is addr, or false if there is
	// none. The address is passed exactly as Raft specified it.
	MemberAt(addr string) (Fingerprint, bool)
}

// A Peer names a node to connect to. The fingerprint identifies the node. The address is only a
// hint, and may be wrong or stale: a dial never accepts a different key at that address.
type Peer struct {
	Fingerprint Fingerprint
	Addr        string // host:port
}
