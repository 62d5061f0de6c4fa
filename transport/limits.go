package transport

import "time"

// This file collects the size limits, timeouts and connection limits of the package. Sizes are in
// bytes, and most of them are part of the wire format: see transport/DESIGN.md, "Between nodes".
// A [Server] lengthens some of the timeouts for a slow network: see [ScaleTimeout].
//
// One port carries Raft, peer RPC (HTTP/2 requests between members), gossip (failure detection), joins
// (requests of new nodes for admission) and, by default, the HTTP API.

// Size limits of messages.
const (
	// MaxBodySize is the maximum size of the body of a request or response, in peer RPC and in a
	// join.
	MaxBodySize = 1 << 20
	// MaxGossipMetaSize is the maximum size of the metadata that a node publishes through gossip.
	// The gossip library, memberlist, panics if it is given more than 512 bytes.
	MaxGossipMetaSize = 512
	// MaxMethodLen is the maximum length of the name of a peer RPC method.
	MaxMethodLen = 64

	// maxErrorCodeLen and maxErrorMessageLen limit the two fields of a RemoteError.
	maxErrorCodeLen    = 64
	maxErrorMessageLen = 1024
	// maxJoinFrameSize limits an encoded join request. The extra 512 bytes leave space for the
	// public key, the signature and the CBOR headers.
	maxJoinFrameSize = MaxBodySize + 512
	// maxQuickFrameSize limits the request and the response of a quick call.
	maxQuickFrameSize = 4 << 10
	// maxErrorFrameSize limits an encoded RemoteError. The extra 64 bytes leave space for the CBOR
	// headers.
	maxErrorFrameSize = maxErrorCodeLen + maxErrorMessageLen + 64
	// maxGossipPacketSize is the largest value of the two-byte length that precedes a gossip
	// packet. memberlist itself aims at packets of 1400 bytes or less.
	maxGossipPacketSize = 1<<16 - 1
	// maxGossipMessageSize limits a message on a gossip stream. The largest such message lists the
	// state of every node, which takes up to about 700 bytes per node.
	maxGossipMessageSize = 1 << 20
	// maxGossipDepth limits how deeply values may be nested in a gossip message. memberlist's own
	// messages have a depth of one.
	maxGossipDepth = 4
)

// Limits on handshakes, dials and requests.
const (
	// handshakeTimeout limits each of these steps:
	//   - the wait for a caller's ClientHello;
	//   - the rest of the TLS handshake, except for callers of the API (see apiHandshakeTimeout);
	//   - writing the byte that tells a caller whether it is admitted as a member (see welcomeByte);
	//   - sending one gossip packet, including any dial.
	handshakeTimeout = 2 * time.Second
	// apiHandshakeTimeout is how long a caller of the API may take to complete the handshake after
	// its ClientHello. It is long because a person may have to touch a hardware key. The connection
	// can still be evicted like any other if too many handshakes are in progress.
	apiHandshakeTimeout = 90 * time.Second
	// dialTimeout limits a dial, including its TLS handshake.
	dialTimeout = 5 * time.Second
	// maxDialAddrs is how many addresses of one member are tried. dialFallbackDelay is how long a
	// dial may remain unanswered before the next address is tried in parallel.
	maxDialAddrs      = 8
	dialFallbackDelay = 250 * time.Millisecond
	// joinStepTimeout limits each of three steps in serving a join: reading the request, waiting
	// for a turn to run the handler, and writing the response.
	joinStepTimeout = 10 * time.Second
	// defaultCallTimeout limits a peer RPC call whose context has no deadline.
	defaultCallTimeout = 30 * time.Second
	// handlerTimeout is the timeout of the context passed to a peer RPC handler or a join handler.
	handlerTimeout = 5 * time.Minute
	// A peer RPC connection is pinged when nothing has been received on it for pingInterval. It is
	// closed if the ping is not answered within pingTimeout.
	pingInterval = 2 * time.Second
	pingTimeout  = 2 * time.Second
	// peerIdleTimeout is how long an outgoing peer RPC connection stays open without requests.
	peerIdleTimeout = 5 * time.Minute
	// quickCallTimeout is how long a quick call waits for its response before it falls back to HTTP/2. It
	// allows for two round trips, because the handler may have to contact other members.
	quickCallTimeout = 500 * time.Millisecond
	// quickRedialDelay is the minimum time between two dials for quick calls to one member.
	quickRedialDelay = 5 * time.Second
)

// Limits on connections and concurrency. A [connLimiter] admits a connection by granting it one of a
// fixed number of slots. When no slot is free, new connections wait, and old ones are evicted (closed)
// once their grace period is over.
const (
	// slotWaitTimeout is how long a new connection waits for a slot in a full connLimiter. A
	// longer wait would normally be pointless, because a calling node gives up after dialTimeout.
	slotWaitTimeout = dialTimeout
	// evictionGracePeriod is how long a connection is normally protected from being closed in
	// favour of a new one. It is meant to exceed the time that even a busy honest client needs for
	// its half of a handshake.
	evictionGracePeriod = time.Second
	// maxMemberHosts is the capacity of the set of hosts at which a member has been seen. Handshakes from
	// these hosts are counted separately, so that a flood from other hosts cannot lock the members out.
	maxMemberHosts = 128
	// maxConcurrentJoins is how many join handlers may run at once, and maxWaitingJoins is how
	// many more join requests may wait for their turn.
	maxConcurrentJoins = 4
	maxWaitingJoins    = 32
	// maxConnsPerMember is the number of connections with one member, in both directions, at which
	// further Raft, peer RPC and gossip connections are refused.
	maxConnsPerMember = 1024

	// acceptBacklog is how many connections a queueListener holds until they are accepted.
	acceptBacklog = 1024
	// maxRPCConnsPerPeer limits the pooled connections of Peers.Call to one member. Without a limit,
	// many calls that start at the same moment would each open a connection. net/http exceeds the
	// limit if the open connections cannot accept more requests.
	maxRPCConnsPerPeer = 4
	// maxPeerHeaderBytes limits the size of the HTTP headers of a peer RPC request or response.
	maxPeerHeaderBytes = 8 << 10
	// maxRequestsPerConn is how many requests may be in progress on one peer RPC connection.
	maxRequestsPerConn = 128
)

// Limits and timing of gossip.
const (
	// maxGossipNameLen is the maximum length of GossipConfig.Name.
	maxGossipNameLen = 128
	// maxQueuedGossipPackets is how many gossip packets may wait to be sent to one member.
	maxQueuedGossipPackets = 64
	// maxQueuedGossipEvents is how many events may wait to be passed to GossipConfig.Notify.
	maxQueuedGossipEvents = 256
	// gossipModeTimeout limits the wait for the first byte of an incoming gossip connection, which
	// specifies whether the connection carries packets or a stream.
	gossipModeTimeout = 5 * time.Second
	// gossipRedialDelay is how long the packets for a member are dropped after a failed dial.
	gossipRedialDelay = time.Second
	// gossipReclaimDelay is memberlist's DeadNodeReclaimTime: how long a node must be dead before
	// its name may be used with another address.
	gossipReclaimDelay = 30 * time.Second
	// gossipRejoinInterval is how often gossip tries to contact members that it does not consider
	// alive.
	gossipRejoinInterval = 5 * time.Second
)

// The limits on incoming handshakes, join connections and API connections. Each value configures a
// [connLimiter]. The per-source limits count the connections from one remote host, unless stated
// otherwise.
//
// The two handshake limits apply twice: once to the hosts at which a member has recently been seen, and
// once to all other hosts.
var (
	// preHelloLimits applies to connections whose ClientHello has not arrived yet. An honest client
	// sends it at once, so there is no grace period: a new connection evicts the oldest.
	preHelloLimits = connLimits{maxAdmitted: capByFileLimit(2048), maxAdmittedPerSource: capByFileLimit(1024)}

	// postHelloLimits applies from the ClientHello until the end of the handshake.
	postHelloLimits = connLimits{
		maxAdmitted:          capByFileLimit(512),
		maxAdmittedPerSource: 64,
		maxWaiting:           capByFileLimit(2048),
		maxWaitingPerSource:  capByFileLimit(1024),
		gracePeriod:          evictionGracePeriod,
	}

	// unverifiedJoinLimits applies to join connections until their request has been read and its
	// signature checked. A cluster has at most 15 voters, so the 14 that follow the first node can
	// all join at once, even from one host.
	unverifiedJoinLimits = connLimits{maxAdmitted: 16, maxAdmittedPerSource: 14}

	// strangerLimits applies to API connections of callers without a registered key. On a node that
	// has just started, this includes registered clients until the replicated state lists them.
	strangerLimits = connLimits{
		maxAdmitted:          capByFileLimit(192),
		maxAdmittedPerSource: capByFileLimit(128),
		maxWaiting:           64,
		maxWaitingPerSource:  64,
		gracePeriod:          evictionGracePeriod,
	}

	// clientLimits applies to API connections of callers with a registered key or a member's. The
	// source is the fingerprint of the key.
	clientLimits = connLimits{
		maxAdmitted:          capByFileLimit(2048),
		maxAdmittedPerSource: capByFileLimit(512),
		maxWaiting:           capByFileLimit(1024),
		maxWaitingPerSource:  capByFileLimit(512),
		gracePeriod:          evictionGracePeriod,
	}
)

// A [TokenListener] serves a port whose callers authenticate with client tokens, such as the Transit
// port. It has two limiters. A connection is unauthenticated at first, and its source is the remote
// host. After a request with a valid token it is authenticated, and its source is the client.
//
// These are the totals for the two limiters. [tokenListenerLimits] lowers them if the open file limit
// is low.
const (
	maxUnauthenticatedConns = 1024 // the same number may wait for a slot
	maxAuthenticatedConns   = 4096
)

var (
	unauthenticatedLimits = tokenListenerLimits(maxUnauthenticatedConns, maxUnauthenticatedConns)
	// Here, zero means that there is no limit on waiting connections, and no grace period. No limit is
	// needed, because a connection that waits for an authenticated slot still holds its unauthenticated one.
	authenticatedLimits = tokenListenerLimits(maxAuthenticatedConns, 0 /* waiting */)
)

// tokenListenerLimits returns the limits for one limiter of a [TokenListener], given its totals of
// admitted and waiting connections. Each source may use half of each total.
//
// To leave file descriptors for other uses, the totals are capped at 1/32 of the open file limit.
// [capByFileLimit] caps at 1/16, so its argument is doubled and its result halved.
func tokenListenerLimits(admitted, waiting int) connLimits {
	admitted = capByFileLimit(2*admitted) / 2
	waiting = capByFileLimit(2*waiting) / 2
	return connLimits{
		maxAdmitted:          admitted,
		maxAdmittedPerSource: admitted / 2,
		maxWaiting:           waiting,
		maxWaitingPerSource:  waiting / 2,
		gracePeriod:          evictionGracePeriod,
	}
}

// capByFileLimit returns connections, or 1/16 of the process's open file limit if that is less.
//
// The caps prevent a flood of connections from exhausting the file descriptors. Admitted and waiting
// connections together use at most these parts of the open file limit:
//
//   - 6/16 for handshakes: three capped totals, each for the members' hosts and for all other hosts;
//   - 3/16 for the API: one capped total in strangerLimits, and two in clientLimits;
//   - 3/32 for a TokenListener: two capped totals before authentication, and one after.
//
// That leaves about a third of the descriptors for files and for the members' connections.
func capByFileLimit(connections int) int { return min(connections, openFileLimit()/16) }
