package api

import "time"

// Cluster identifies a cluster and its members. A client stores it in its cluster file.
type Cluster struct {
	// ID identifies the cluster.
	ID string `json:"id"`
	// Name is the name with which the cluster was initialised.
	Name string `json:"name"`
	// Incarnation starts at 1, and increases with each recovery and restore.
	Incarnation uint64 `json:"incarnation"`
	// Changes counts how often a member has joined, left or changed its node key. Within an
	// incarnation, the member list with the higher count is newer.
	Changes uint64 `json:"changes"`
	// Members lists the members with their API addresses.
	Members []Endpoint `json:"members"`
}

// OlderThan reports whether c has an older member list than other. If neither list is older,
// their addresses may still differ.
func (c Cluster) OlderThan(other Cluster) bool {
	if c.Incarnation != other.Incarnation {
		return c.Incarnation < other.Incarnation
	}
	return c.Changes < other.Changes
}

// Endpoint contains what a client needs to connect to a member.
type Endpoint struct {
	// ID is the node's ID.
	ID string `json:"id"`
	// Name is the node's name.
	Name string `json:"name"`
	// Address is the node's API address, as host:port.
	Address string `json:"address"`
	// Fingerprint identifies the node key.
	Fingerprint string `json:"fingerprint"`
}

// InitRequest creates a cluster whose only member is the receiving node.
type InitRequest struct {
	// Name is the cluster's name. It must match [a-z0-9][a-z0-9-]{0,62}.
	Name string `json:"name"`
	// Operators is the initial operator set.
	Operators []OperatorKey `json:"operators"`
	// Approvals is how many operators must approve a ceremony, from 1 to the number of operators. Zero means 2, or 1
	// if there is only one operator.
	Approvals int `json:"approvals,omitempty"`
	// DualControl enables dual control even if only one approval is required. With more, it is always enabled.
	DualControl bool `json:"dual_control,omitempty"`
}

// InitResponse describes the new cluster.
type InitResponse struct {
	Cluster Cluster `json:"cluster"`
	// Operators is the set that was pinned.
	Operators OperatorSet `json:"operators"`
	// Before is true if the node already belonged to this cluster, in which case nothing was changed.
	Before bool `json:"before,omitempty"`
}

// JoinRequest instructs the receiving node to join a cluster. The token contains a secret, so
// the request is accepted only on the Unix socket.
type JoinRequest struct {
	// Token is the text of the join token.
	Token string `json:"token"`
}

// JoinResponse describes the cluster that the node joined. The node starts as a non-voter.
type JoinResponse struct {
	Cluster Cluster `json:"cluster"`
	// Node is the ID of the node that joined.
	Node string `json:"node"`
	// Before is true if the node was already a member, in which case the token was not used.
	Before bool `json:"before"`
}

// Member is a node of the cluster.
type Member struct {
	// ID is the node's ID, which never changes.
	ID string `json:"id"`
	// Name is the node's name, which is unique among the members.
	Name string `json:"name"`
	// Address is the address to which other members connect, as host:port.
	Address string `json:"address"`
	// APIAddress is the node's API address, as host:port.
	APIAddress string `json:"api_address"`
	// Fingerprint identifies the node key.
	Fingerprint string `json:"fingerprint"`
	// Suffrage is "voter" or "nonvoter".
	Suffrage string `json:"suffrage"`
	// Leader is true for the member that the responding node considers to be the leader.
	Leader bool `json:"leader,omitempty"`
	// Reachable is true if gossip reports the member as reachable. It is only a hint.
	Reachable bool `json:"reachable"`
	// SilentSeconds is set only for an unresponsive member. It is the time since the responding node last
	// received a response from the member, or -1 if the node has received none since it started.
	SilentSeconds float64 `json:"silent_seconds,omitempty"`
	// State is "open", "sealed" or "unready", as last reported. It is empty if there has been no report.
	State string `json:"state,omitempty"`
	// Version is the member's program version, as last reported.
	Version string `json:"version,omitempty"`
	// ReadsTo is the highest command version that the member supports, as last reported.
	ReadsTo uint64 `json:"reads_to"`
	// ClockAheadSeconds is the offset of the member's clock from the median of all members' clocks. It is
	// negative if the clock is behind, and omitted if the member did not respond.
	ClockAheadSeconds *float64 `json:"clock_ahead_seconds,omitempty"`
	// Share is the health of the member's DKEK share.
	Share *ShareHealth `json:"share,omitempty"`
	// JoinedAt is when the member joined.
	JoinedAt time.Time `json:"joined_at"`
	// Removal is set for an embedded node that is due to be removed because its server left the host program's cluster.
	Removal *Removal `json:"removal,omitempty"`
	// ReplacedBy is the node whose device was provisioned to replace this member's device, if any. A
	// replaced member no longer holds a share, and should be removed.
	ReplacedBy string `json:"replaced_by,omitempty"`
	// Settings are the member's settings on which the cluster relies. They are omitted until it has reported them.
	Settings *NodeSettings `json:"settings,omitempty"`
	// SealedPorts are the ports on which the member listens even without its seal secret: its health port and its
	// Transit port.
	SealedPorts []uint16 `json:"sealed_ports,omitempty"`
	// SealSource is the kind of source from which the member reads its seal secret at a start: "credential", "fd",
	// "file" or "prompt". With "prompt", a person must enter the secret.
	SealSource string `json:"seal_source,omitempty"`
	// MemberSettings are the member's settings as the cluster has recorded them.
	MemberSettings *MemberSettings `json:"member_settings,omitempty"`
}

// Removal describes the pending removal of an embedded node. Such nodes can use the Raft log of their host program, in
// which each member corresponds to the server with the same name. A member whose server has left is removed after a
// delay, unless the server returns.
type Removal struct {
	// At is when the member will be removed. It is omitted if the leader has not reported a time.
	At *time.Time `json:"at,omitempty"`
	// Prevented, if set, explains why the member cannot be removed yet.
	Prevented string `json:"prevented,omitempty"`
}

// Members is the list of members.
type Members struct {
	Members []Member `json:"members"`
}

// MemberRemoveRequest removes a member.
type MemberRemoveRequest struct {
	// Node is the member's full name or ID.
	Node string `json:"node"`
	// AcceptLoss removes the member even if too few other holders respond and have a readable share, which risks the
	// loss of the DKEK. Under dual control, this requires approvals.
	AcceptLoss bool `json:"accept_loss,omitempty"`
	// AcceptLastCopy removes the member even if it has the last working device for a key, or may have the last copy of
	// a quarantined key. AcceptLoss implies it. Without either, such a removal fails with the cause "last_copy".
	AcceptLastCopy bool `json:"accept_last_copy,omitempty"`
}

// RotateNodeKeyRequest replaces the node key of the receiving node.
type RotateNodeKeyRequest struct {
	// Node, if set, must be the ID or name of the receiving node.
	Node string `json:"node,omitempty"`
}

// RotateNodeKeyResponse identifies the new node key.
type RotateNodeKeyResponse struct {
	Fingerprint string `json:"fingerprint"`
}

// ReconnectRequest informs the receiving node of other members' new addresses.
type ReconnectRequest struct {
	// Addresses lists 1 to 30 addresses, as host:port. It is sufficient that a member responds at one of them.
	Addresses []string `json:"addresses"`
}

// ReconnectResponse reports which members responded at the addresses of a ReconnectRequest.
type ReconnectResponse struct {
	// Answers are in the order of the addresses.
	Answers []ReconnectAnswer `json:"answers"`
}

// ReconnectAnswer is the result for one address.
type ReconnectAnswer struct {
	// Address is the address that was contacted.
	Address string `json:"address"`
	// Node is the ID of the member that responded, if any.
	Node string `json:"node,omitempty"`
	// Name is that member's name. It is empty if the member is not yet in the receiving node's state.
	Name string `json:"name,omitempty"`
	// Error explains why no member was found at the address.
	Error string `json:"error,omitempty"`
}

// Token is the cluster's record of a join token. It does not contain the secret.
type Token struct {
	// Fingerprint identifies the token's public key.
	Fingerprint string `json:"fingerprint"`
	// Name is a human-readable label.
	Name string `json:"name,omitempty"`
	// ExpiresAt is when the token expires.
	ExpiresAt time.Time `json:"expires_at"`
	// Used is true once a node has joined with the token.
	Used bool `json:"used,omitempty"`
	// Made identifies who created the token, if known. The token is revoked when that operator is removed.
	Made *Act `json:"made,omitempty"`
}

// Tokens is the list of join tokens.
type Tokens struct {
	Tokens []Token `json:"tokens"`
}

// TokenCreateRequest registers a join token that the caller has generated.
type TokenCreateRequest struct {
	// Fingerprint identifies the token's public key.
	Fingerprint string `json:"fingerprint"`
	// Name is a human-readable label.
	Name string `json:"name,omitempty"`
	// ExpiresSeconds is the token's lifetime, from 60 to 2592000 (30 days). Zero means 3600.
	ExpiresSeconds int64 `json:"expires_seconds,omitempty"`
}

// TokenRemoveRequest revokes a token.
type TokenRemoveRequest struct {
	// Fingerprint is the fingerprint of the token's public key, or a unique prefix of it.
	Fingerprint string `json:"fingerprint"`
}

// ShortestID is the minimum length of an ID prefix that selects a node. A shorter string, such as
// "b", could be intended as the name of another node that has since been removed.
const ShortestID = 4
