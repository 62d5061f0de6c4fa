package transport

import "time"

// Every maximum of the package. The sizes are part of the wire format:
// transport/DESIGN.md, "Between nodes".
const (
	// MaxBodySize is the largest body of a peer request, a peer answer, a join
	// request and a join answer, in bytes.
	MaxBodySize = 1 << 20
	// MaxGossipMetaSize is the largest gossip meta (an address), in bytes. memberlist
	// panics beyond 512.
	MaxGossipMetaSize = 512
	// MaxMethodLen is the longest name of a peer method.
	MaxMethodLen = 64

	maxErrorCodeLen    = 64
	maxErrorMessageLen = 1024
	// maxJoinFrameSize leaves room for the key, the signature and the CBOR heads
	// around a body of MaxBodySize.
	maxJoinFrameSize = MaxBodySize + 512
	// maxErrorFrameSize bounds the CBOR of one RemoteError.
	maxErrorFrameSize = maxErrorCodeLen + maxErrorMessageLen + 64
	// maxGossipPacketSize is what a packet frame's two-byte length can say;
	// memberlist makes packets of at most 1400 bytes.
	maxGossipPacketSize = 1<<16 - 1
	// maxGossipMessageSize is the largest message on a gossip stream. The state of a node takes at most
	// 700 bytes of it.
	maxGossipMessageSize = 1 << 20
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
	// A member is tried at up to maxDialAddrs addresses. The next one is tried when the one
	// before has not answered for dialFallbackDelay.
	maxDialAddrs      = 8
	dialFallbackDelay = 250 * time.Millisecond
	// joinStepTimeout bounds reading a join request, defaultCallTimeout a peer call
	// whose context has no deadline, handlerTimeout a peer or join handler.
	joinStepTimeout    = 10 * time.Second
	defaultCallTimeout = 30 * time.Second
	handlerTimeout     = 5 * time.Minute
	// A peer connection on which nothing came for pingInterval is pinged. It is closed if no answer
	// comes for pingTimeout.
	pingInterval = 2 * time.Second
	pingTimeout  = 2 * time.Second
	// peerIdleTimeout ends a peer connection without requests.
	peerIdleTimeout = 5 * time.Minute

	// slotWaitTimeout is how long a new connection may wait for another one to end if there are too
	// many. Its client waits as long.
	slotWaitTimeout = dialTimeout
	// evictionGracePeriod is longer than an honest client takes for its half of a handshake, however
	// busy it is.
	evictionGracePeriod = time.Second
	// maxMemberHosts is how many hosts are remembered at which a member was seen.
	maxMemberHosts = 128
	// Join handlers running at once, and joiners that may wait for one to end.
	maxConcurrentJoins = 4
	maxWaitingJoins    = 32
	// maxConnsPerMember is how many connections one member may have open.
	maxConnsPerMember = 1024

	// acceptBacklog is how many connections may wait for Accept.
	acceptBacklog = 1024
	// maxRPCConnsPerPeer is how many connections the calls to one peer share. Without it, many
	// calls that begin at the same moment would each open a connection.
	maxRPCConnsPerPeer = 4
	// maxRequestsPerConn is how many requests one peer connection may have open.
	maxRequestsPerConn = 128

	// Gossip: packets waiting for one peer, events waiting for the caller, and limits of time.
	maxQueuedGossipPackets = 64
	maxQueuedGossipEvents  = 256
	gossipModeTimeout      = 5 * time.Second // for a connection's first byte
	gossipRedialDelay      = time.Second
	gossipReclaimDelay     = 30 * time.Second
	gossipRejoinInterval   = 5 * time.Second // between tries of absent members
)

// The bounds for all connections that anybody can open. Hosts at which a member was seen have
// their own pools before and during the handshake.
var (
	// Connections on which nothing came yet. An honest client speaks first, and at once.
	preHelloLimits = connLimits{maxAdmitted: capByFileLimit(2048), maxAdmittedPerSource: capByFileLimit(1024)}
	// Handshakes that the client has begun.
	postHelloLimits = connLimits{maxAdmitted: capByFileLimit(512), maxAdmittedPerSource: 64, maxWaiting: capByFileLimit(2048), maxWaitingPerSource: capByFileLimit(1024), gracePeriod: evictionGracePeriod}
	// Join requests that are not proven yet. All nodes that a cluster can take may join at
	// once, from one host too.
	unverifiedJoinLimits = connLimits{maxAdmitted: 16, maxAdmittedPerSource: 14}
	// API connections of callers without a registered key. To a node that was just started, all
	// clients are such callers until its state has them.
	strangerLimits = connLimits{maxAdmitted: capByFileLimit(192), maxAdmittedPerSource: capByFileLimit(128), maxWaiting: 64, maxWaitingPerSource: 64, gracePeriod: evictionGracePeriod}
	// API connections of registered keys. The source is the key.
	clientLimits = connLimits{maxAdmitted: capByFileLimit(2048), maxAdmittedPerSource: capByFileLimit(512), maxWaiting: capByFileLimit(1024), maxWaitingPerSource: capByFileLimit(512), gracePeriod: evictionGracePeriod}
)

// The connections of a TokenListener. One source address, or one client, may have half of them.
const (
	maxUnauthenticatedConns = 1024 // as many may wait for a place
	maxAuthenticatedConns   = 4096
)

var (
	unauthenticatedLimits = tokenListenerLimits(maxUnauthenticatedConns, maxUnauthenticatedConns)
	authenticatedLimits   = tokenListenerLimits(maxAuthenticatedConns, 0) // a newcomer waits in its place in the other pool
)

// tokenListenerLimits allows half as many descriptors as affordable, so that a third of all still stays free.
func tokenListenerLimits(limit, waiting int) connLimits {
	limit, waiting = capByFileLimit(2*limit)/2, capByFileLimit(2*waiting)/2
	return connLimits{
		maxAdmitted: limit, maxAdmittedPerSource: limit / 2, maxWaiting: waiting, maxWaitingPerSource: waiting / 2, gracePeriod: evictionGracePeriod,
	}
}

// capByFileLimit returns this number of connections, or fewer if the process may open few
// descriptors. All pools together leave a third of them to files and to the members' connections.
func capByFileLimit(connections int) int { return min(connections, openFileLimit()/16) }
