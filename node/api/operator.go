package api

import "time"

// OperatorKey is the name and public key of an operator or approver.
type OperatorKey struct {
	// Name is a human-readable name that matches [a-z0-9][a-z0-9-]{0,62}.
	Name string `json:"name"`
	// Public is the key's DER SubjectPublicKeyInfo: Ed25519 or ECDSA P-256.
	Public []byte `json:"public"`
	// Fingerprint is the key's fingerprint. It is ignored in requests.
	Fingerprint string `json:"fingerprint,omitempty"`
}

// OperatorSet lists the operators who may approve ceremonies.
type OperatorSet struct {
	// Number is the set's sequence number. It starts at 1, and each govern ceremony increments it.
	Number uint64 `json:"number"`
	// Digest is the digest of the set, as 64 hexadecimal digits.
	Digest string `json:"digest"`
	// Approvals is the number of operators who must approve a ceremony.
	Approvals int           `json:"approvals"`
	Operators []OperatorKey `json:"operators"`
}

// GovernChain is the sequence of signed changes that led from one operator set to another. Each change is signed by
// operators of the previous set, so a caller that has pinned an older set can verify the current one.
type GovernChain struct {
	Records []GovernRecord `json:"records"`
	// Digest is the digest of the current operator set in the node's state.
	Digest string `json:"digest,omitempty"`
	// Incarnation is the incarnation of the node's state.
	Incarnation uint64 `json:"incarnation,omitempty"`
}

// GovernRecord is one change of the operator set, with its proof.
type GovernRecord struct {
	// Number is the number of the resulting set.
	Number uint64 `json:"number"`
	// Open is the ceremony request: the exact bytes that operators of the previous set signed.
	Open []byte `json:"open"`
	// Approvals are the signatures of those operators.
	Approvals []Approval `json:"approvals"`
}

// ChainQuery requests the changes that followed a known operator set.
type ChainQuery struct {
	// After is the number of the set that the caller has pinned.
	After uint64 `query:"after"`
}

// GovernRequest opens a govern ceremony, which changes the operators, the number of required approvals or
// the policy.
type GovernRequest struct {
	// Number is the number of the set to change. If that set is not current, the request fails with the code
	// "conflict".
	Number uint64 `json:"number"`
	// Add lists the operators to add.
	Add []OperatorKey `json:"add,omitempty"`
	// Remove lists the fingerprints of the operators to remove.
	Remove []string `json:"remove,omitempty"`
	// Approvals is the new number of operators who must approve a ceremony. Zero leaves it unchanged.
	Approvals int `json:"approvals,omitempty"`
	// Policy replaces the whole policy. If it is omitted, the policy is unchanged.
	Policy *Policy `json:"policy,omitempty"`
	// IfChanged makes a request that would change nothing fail with the code "unchanged", without opening a
	// ceremony. Otherwise such a ceremony invalidates all open ceremonies, as a real change does.
	IfChanged bool `json:"if_changed,omitempty"`
	// Stolen declares that the key of a removed operator is stolen or lost. Without it, a change that would leave an
	// approval rule with too few approvers fails with the cause "too_few_approvers".
	Stolen bool `json:"stolen,omitempty"`
	CeremonyTerms
}

// Client is a registered caller other than an operator: a user, an auditor, an approver or a backup fetcher.
type Client struct {
	// Name is a human-readable name that is unique among clients.
	Name string `json:"name"`
	// Fingerprint identifies the client's key or token, or the login with which the client was added.
	Fingerprint string `json:"fingerprint"`
	// Role is "user", "auditor", "approver" or "fetcher".
	Role Who `json:"role"`
	// Public is the key of an approver: its DER SubjectPublicKeyInfo.
	Public []byte `json:"public,omitempty"`
	// Prefixes limits a user to the keys whose names start with one of these strings. "" matches every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are the actions that a user may perform on those keys.
	Verbs []Verb `json:"verbs,omitempty"`
	// Limits restrict how often and when a user uses keys.
	Limits []Limit `json:"limits,omitempty"`
	// Auth is "token" or "login". It is omitted for a client that authenticates with a key.
	Auth ClientAuth `json:"auth,omitempty"`
	// Login specifies which JWTs authenticate as this client.
	Login *LoginBinding `json:"login,omitempty"`
	// EndsAt is when the client expires and loses its permissions. It is omitted if the client never expires.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// Ended is true if the client has expired.
	Ended bool `json:"ended,omitempty"`
	// AddedAt is when the client was added.
	AddedAt time.Time `json:"added_at"`
	// Added records who added the client. It is omitted if that is unknown.
	Added *Act `json:"added,omitempty"`
	// Granted records who last granted permissions to the client. It is omitted if that is unknown.
	Granted *Act `json:"granted,omitempty"`
	// AuditPending is true in the response to a request that set a limit although a required audit sink is failing.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Clients is the list of clients.
type Clients struct {
	Clients []Client `json:"clients"`
}

// RemovedClients lists the last 10,000 removed clients.
type RemovedClients struct {
	Clients []RemovedClient `json:"clients"`
}

// RemovedClient is a client that was removed, and has not been added again.
type RemovedClient struct {
	// Name is the name that the client had. It is absent if a restore has lost it.
	Name string `json:"name,omitempty"`
	// Fingerprint identifies the client's key, token or login.
	Fingerprint string `json:"fingerprint"`
}

// ClientAddRequest adds a client.
type ClientAddRequest struct {
	// Name is a human-readable name that matches [a-z0-9][a-z0-9._-]{0,62} and is unique among clients. An
	// approver's name must not contain "." or "_".
	Name string `json:"name"`
	// Public is the key's DER SubjectPublicKeyInfo. It is empty for a token or a login.
	Public []byte `json:"public"`
	// Role is "user", "auditor", "approver" or "fetcher".
	Role Who `json:"role"`
	// Prefixes limits a user to the keys whose names start with one of these strings. "" matches every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are the actions that a user may perform on those keys.
	Verbs []Verb `json:"verbs,omitempty"`
	// Limits are a user's initial limits.
	Limits []Limit `json:"limits,omitempty"`
	// Auth is "token" or "login". It is omitted for a client that authenticates with a key.
	Auth ClientAuth `json:"auth,omitempty"`
	// Fingerprint identifies the client's token or key.
	//
	// For a token, it is the hexadecimal SHA-256 of the concatenation of "keycustodian v1 client token", a zero byte,
	// the 16-byte cluster ID and the token. The caller generates the token, which has 256 random bits after the prefix
	// "kct1.".
	//
	// For a user or auditor with a key, it is the SHA-256 of Public, and can be sent instead of Public.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Login specifies which JWTs authenticate as this client.
	Login *LoginBinding `json:"login,omitempty"`
	// EndsAt is when the client expires and loses its permissions. By default, a client never expires.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// ValidForSeconds is an alternative to EndsAt. The period starts when the client is added, after any approvals.
	ValidForSeconds int64 `json:"valid_for_seconds,omitempty"`
	// Revive permits a previously removed token to be added again. Otherwise such a token is rejected under any
	// name, with the cause "token_removed".
	Revive bool `json:"revive,omitempty"`
}

// ClientRemoveRequest removes a client and closes its connections.
type ClientRemoveRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
}
