package transport

import "time"

// Every maximum of the package. The sizes are part of the wire format:
// transport/DESIGN.md, "Between nodes".
const (
	// MaxBody is the largest body of a peer request, a peer answer, a join
	// request and a join answer, in bytes.
	MaxBody = 1 << 20
	// MaxMeta is the largest gossip meta (an address), in bytes. memberlist
	// panics beyond 512.
	MaxMeta = 512
	// MaxMethod is the longest name of a peer method.
	MaxMethod = 64

	maxErrorCode    = 64
	maxErrorMessage = 1024
	// maxJoinFrame leaves room for the key, the signature and the CBOR heads
	// around a body of MaxBody.
	maxJoinFrame = MaxBody + 512
	// maxErrorFrame bounds the CBOR of one RemoteError.
	maxErrorFrame = maxErrorCode + maxErrorMessage + 64
	// maxGossipPacket is what a packet frame's two-byte length can say;
	// memberlist makes packets of at most 1400 bytes.
	maxGossipPacket = 1<<16 - 1
	// maxGossipMessage is the largest message on a gossip stream. The state of a node takes at most
	// 700 bytes of it.
	maxGossipMessage = 1 << 20
	// maxGossipDepth is how deep values may be nested in a message: memberlist's are one deep.
	maxGossipDepth = 4

	// handshakeTimeout is how long a caller may take for its handshake.
	handshakeTimeout = 2 * time.Second
	// apiHandshakeTimeout is that time for a caller of the API that has begun: a person may have to
	// touch its key. In a full pool it loses its place like any other.
	apiHandshakeTimeout = 90 * time.Second
	// dialTimeout bounds dial and handshake together where the caller's
	// context allows more.
	dialTimeout = 5 * time.Second
	// A member is tried at up to maxCandidates addresses. The next one is tried when the one
	// before has not answered for nextCandidate.
	maxCandidates = 8
	nextCandidate = 250 * time.Millisecond
	// joinTimeout bounds reading a join request, callTimeout a peer call
	// whose context has no deadline, handlerTimeout a peer or join handler.
	joinTimeout    = 10 * time.Second
	callTimeout    = 30 * time.Second
	handlerTimeout = 5 * time.Minute
	// A peer connection on which nothing came for pingAfter is pinged. It is closed if no answer
	// comes for pingTimeout.
	pingAfter   = 2 * time.Second
	pingTimeout = 2 * time.Second
	// idleTimeout ends a peer connection without requests.
	idleTimeout = 5 * time.Minute

	// waitTimeout is how long a new connection may wait for another one to end if there are too
	// many. Its client waits as long.
	waitTimeout = dialTimeout
	// honestTime is longer than an honest client takes for its half of a handshake, however
	// busy it is.
	honestTime = time.Second
	// maxMemberHosts is how many hosts are remembered at which a member was seen.
	maxMemberHosts = 128
	// Join handlers running at once, and joiners that may wait for one to end.
	maxJoins        = 4
	maxWaitingJoins = 32
	// maxConnectionsPerPeer is how many connections one member may have open.
	maxConnectionsPerPeer = 1024

	// maxPending is how many connections may wait for Accept.
	maxPending = 1024
	// maxPeerConnections is how many connections the calls to one peer share. Without it, many
	// calls that begin at the same moment would each open a connection.
	maxPeerConnections = 4
	// maxPeerRequests is how many requests one peer connection may have open.
	maxPeerRequests = 128

	// Gossip: packets waiting for one peer, events waiting for the caller, and limits of time.
	maxGossipQueue  = 64
	maxGossipEvents = 256
	gossipKindWait  = 5 * time.Second // for a connection's first byte
	gossipRedial    = time.Second
	gossipReclaim   = 30 * time.Second
	gossipContact   = 5 * time.Second // between tries of absent members
)

// The bounds for all connections that anybody can open. Hosts at which a member was seen have
// their own pools before and during the handshake.
var (
	// Connections on which nothing came yet. An honest client speaks first, and at once.
	boundsSilent = bounds{limit: affordable(2048), perSource: affordable(1024)}
	// Handshakes that the client has begun.
	boundsHandshakes = bounds{limit: affordable(512), perSource: 64, waiting: affordable(2048), waitingPerSource: affordable(1024), grace: honestTime}
	// Join requests that are not proven yet. All nodes that a cluster can take may join at
	// once, from one host too.
	boundsJoins = bounds{limit: 16, perSource: 14}
	// API connections of callers without a registered key. To a node that was just started, all
	// clients are such callers until its state has them.
	boundsStrangers = bounds{limit: affordable(192), perSource: affordable(128), waiting: 64, waitingPerSource: 64, grace: honestTime}
	// API connections of registered keys. The source is the key.
	boundsClients = bounds{limit: affordable(2048), perSource: affordable(512), waiting: affordable(1024), waitingPerSource: affordable(512), grace: honestTime}
)

// The connections of a TokenListener. One source address, or one client, may have half of them.
const (
	maxWithoutToken = 1024 // as many may wait for a place
	maxWithToken    = 4096
)

var (
	boundsWithoutToken = tokenBounds(maxWithoutToken, maxWithoutToken)
	boundsWithToken    = tokenBounds(maxWithToken, 0) // a newcomer waits in its place in the other pool
)

// tokenBounds allows half as many descriptors as affordable, so that a third of all still stays free.
func tokenBounds(limit, waiting int) bounds {
	limit, waiting = affordable(2*limit)/2, affordable(2*waiting)/2
	return bounds{
		limit: limit, perSource: limit / 2, waiting: waiting, waitingPerSource: waiting / 2, grace: honestTime,
	}
}

// affordable returns this number of connections, or fewer if the process may open few
// descriptors. All pools together leave a third of them to files and to the members' connections.
func affordable(connections int) int { return min(connections, descriptors()/16) }
