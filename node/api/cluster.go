package api

import (
	"cmp"
	"time"
)

// Cluster is what a client keeps about a cluster in its cluster file.
type Cluster struct {
	// ID of the cluster.
	ID string `json:"id"`
	// Name that was given at init.
	Name string `json:"name"`
	// Incarnation is 1 at first, and rises with each recovery and restore.
	Incarnation uint64 `json:"incarnation"`
	// Changes counts the members that joined or left, and new keys of members. Within an
	// incarnation, the list with the higher number is the newer one.
	Changes uint64 `json:"changes"`
	// Members and where their API answers.
	Members []Endpoint `json:"members"`
}

// OlderThan reports whether this list of members was replaced before the other one. Where
// neither is older, their addresses may still differ.
func (c Cluster) OlderThan(other Cluster) bool {
	return cmp.Or(cmp.Compare(c.Incarnation, other.Incarnation), cmp.Compare(c.Changes, other.Changes)) < 0
}

// Endpoint is a member as a client reaches it.
type Endpoint struct {
	// ID of the node.
	ID string `json:"id"`
	// Name of the node.
	Name string `json:"name"`
	// Address of its API, host:port.
	Address string `json:"address"`
	// Fingerprint of its key.
	Fingerprint string `json:"fingerprint"`
}

// InitRequest makes a cluster of the one node that is asked.
type InitRequest struct {
	// Name of the cluster, [a-z0-9][a-z0-9-]{0,62}.
	Name string `json:"name"`
	// Operators are the first operator set.
	Operators []OperatorKey `json:"operators"`
	// Approvals is how many operators must approve a ceremony, 1 to the
	// number of operators; 0 is 1.
	Approvals int `json:"approvals,omitempty"`
	// DualControl is that of the first policy.
	DualControl bool `json:"dual_control,omitempty"`
}

// InitResponse is a new cluster.
type InitResponse struct {
	Cluster Cluster `json:"cluster"`
	// Operators is the set that was pinned.
	Operators OperatorSet `json:"operators"`
	// Before is true where the node was in this cluster already. Nothing was changed then.
	Before bool `json:"before,omitempty"`
}

// JoinRequest makes the node that is asked join a cluster. The token contains a secret, so
// the request goes over the unix socket only.
type JoinRequest struct {
	// Token as nodectl cluster token printed it.
	Token string `json:"token"`
}

// JoinResponse is the cluster that the node joined. It is a non-voter at first.
type JoinResponse struct {
	Cluster Cluster `json:"cluster"`
	// Node is the ID of the node that joined.
	Node string `json:"node"`
	// Before is true where the node was a member already. The token was then not used.
	Before bool `json:"before"`
}

// Member is a node of the cluster.
type Member struct {
	// ID of the node; it never changes.
	ID string `json:"id"`
	// Name of the node, unique among members.
	Name string `json:"name"`
	// Address for other members, host:port.
	Address string `json:"address"`
	// APIAddress is where its API answers, host:port.
	APIAddress string `json:"api_address"`
	// Fingerprint of its key.
	Fingerprint string `json:"fingerprint"`
	// Suffrage is "voter" or "nonvoter".
	Suffrage string `json:"suffrage"`
	// Leader is set for the member that the answering node takes for the leader.
	Leader bool `json:"leader,omitempty"`
	// Reachable is what gossip says; a hint.
	Reachable bool `json:"reachable"`
	// SilentSeconds is how long ago the member last answered the node that was asked. It is
	// set only where the member does not answer; -1 if it has not answered since that node's
	// start.
	SilentSeconds float64 `json:"silent_seconds,omitempty"`
	// State is "open", "sealed" or "unready", as last heard; empty if never.
	State string `json:"state,omitempty"`
	// Version of the program that it runs, as last reported.
	Version string `json:"version,omitempty"`
	// ReadsTo is the newest command version that it reads, as last reported.
	ReadsTo uint64 `json:"reads_to"`
	// ClockAheadSeconds is how far its clock was ahead of the median of the members' clocks,
	// or behind where negative; absent where it did not answer.
	ClockAheadSeconds *float64 `json:"clock_ahead_seconds,omitempty"`
	// Share is the health of the share that it holds.
	Share *ShareHealth `json:"share,omitempty"`
	// JoinedAt is when it joined.
	JoinedAt time.Time `json:"joined_at"`
	// Removal is set where the program that embeds the nodes has no server of this name in its
	// log any more.
	Removal *Removal `json:"removal,omitempty"`
	// ReplacedBy is the node whose device was filled in place of this member's, which holds no
	// share any more and is to be removed; empty where there is none.
	ReplacedBy string `json:"replaced_by,omitempty"`
	// Settings are those on which the cluster relies; null if the member has not told them.
	Settings *NodeSettings `json:"settings,omitempty"`
}

// Removal says what becomes of a member whose server is missing from the log of the program that
// embeds the nodes. If the server comes back, the member stays.
type Removal struct {
	// At is when it will be removed; absent where the leader has not said so.
	At *time.Time `json:"at,omitempty"`
	// Prevented says why it cannot be removed yet; empty where it can.
	Prevented string `json:"prevented,omitempty"`
}

// Members is the list of members.
type Members struct {
	Members []Member `json:"members"`
}

// IncarnationPlanRequest asks for a plan to go on after a program that embeds the node has
// put its log back to an earlier state.
type IncarnationPlanRequest struct {
	// Reason for the record.
	Reason string `json:"reason,omitempty"`
}

// IncarnationPlan is a plan to go on after that.
type IncarnationPlan struct {
	// Plan is the file that operators sign.
	Plan []byte `json:"plan"`
}

// IncarnationRequest carries out a plan.
type IncarnationRequest struct {
	// Plan is the file as it was given.
	Plan []byte `json:"plan"`
	// Approvals are operators' signatures over the plan's statement, without names and times.
	Approvals []Approval `json:"approvals"`
}

// MemberRemoveRequest removes a member.
type MemberRemoveRequest struct {
	// Node is a whole name or ID.
	Node string `json:"node"`
	// AcceptLoss removes it even if too few other holders answer with a readable share. Under dual control that needs approvals.
	AcceptLoss bool `json:"accept_loss,omitempty"`
	// AcceptLastCopy removes it even if its device may have the last copy of a quarantined key. AcceptLoss implies
	// this. Nodes before release 0.6.0 refuse the field, so set it after a refusal with the cause "last_copy".
	AcceptLastCopy bool `json:"accept_last_copy,omitempty"`
}

// RotateNodeKeyRequest gives the node that is asked a new key.
type RotateNodeKeyRequest struct {
	// Node, if set, is the ID or name that this node must have.
	Node string `json:"node,omitempty"`
}

// RotateNodeKeyResponse is the new key.
type RotateNodeKeyResponse struct {
	Fingerprint string `json:"fingerprint"`
}

// ReconnectRequest names new addresses of other members.
type ReconnectRequest struct {
	// Addresses of other members, host:port, 1 to 30. One at which a member answers is
	// enough.
	Addresses []string `json:"addresses"`
}

// ReconnectResponse says which members answer there.
type ReconnectResponse struct {
	// Answers are in the order of the addresses.
	Answers []ReconnectAnswer `json:"answers"`
}

// ReconnectAnswer is the result for one address.
type ReconnectAnswer struct {
	// Address that was asked.
	Address string `json:"address"`
	// Node is the ID of the member that answers there; empty for none.
	Node string `json:"node,omitempty"`
	// Name of that member; empty where this node's state does not have it yet.
	Name string `json:"name,omitempty"`
	// Error says why no member was found there.
	Error string `json:"error,omitempty"`
}

// MemberLeaveRequest makes the node that is asked leave.
type MemberLeaveRequest struct {
	// Node is the ID of the node that is asked. Any other node refuses with bad_request, so
	// that a request that went to the wrong node does no harm.
	Node string `json:"node"`
}

// Token is a join token as the cluster knows it, without its secret.
type Token struct {
	// Fingerprint of the token's public key.
	Fingerprint string `json:"fingerprint"`
	// Name for people.
	Name string `json:"name,omitempty"`
	// ExpiresAt is when it stops working.
	ExpiresAt time.Time `json:"expires_at"`
	// Used is set once a node has joined with it.
	Used bool `json:"used,omitempty"`
	// Made says who made it; null if that is not known. It ends with that operator's removal.
	Made *Act `json:"made,omitempty"`
}

// Tokens is the list of join tokens.
type Tokens struct {
	Tokens []Token `json:"tokens"`
}

// TokenCreateRequest registers a token that nodectl has drawn.
type TokenCreateRequest struct {
	// Fingerprint of the token's public key.
	Fingerprint string `json:"fingerprint"`
	// Name for people.
	Name string `json:"name,omitempty"`
	// ExpiresSeconds is how long it works, 60 to 2592000; 0 is 3600.
	ExpiresSeconds int64 `json:"expires_seconds,omitempty"`
}

// TokenRemoveRequest revokes a token.
type TokenRemoveRequest struct {
	// Fingerprint of the token's public key, or a unique prefix of it.
	Fingerprint string `json:"fingerprint"`
}

// ShortestID is the fewest characters of an ID that name a node. A shorter text, like b,
// could be meant as the name of another node, which may have been removed meanwhile.
const ShortestID = 4
