package api

import "time"

// OperatorKey is an operator: a public key with a name.
type OperatorKey struct {
	// Name for people, [a-z0-9][a-z0-9-]{0,62}.
	Name string `json:"name"`
	// Public is the key's DER SubjectPublicKeyInfo: Ed25519 or ECDSA P-256.
	Public []byte `json:"public"`
	// Fingerprint of the key; ignored in requests.
	Fingerprint string `json:"fingerprint,omitempty"`
}

// OperatorSet has the operators who may approve ceremonies.
type OperatorSet struct {
	// Number of the set: 1 at init, and one higher after each govern ceremony.
	Number uint64 `json:"number"`
	// Digest of the set, 64 hexadecimal digits.
	Digest string `json:"digest"`
	// Approvals is how many must approve a ceremony.
	Approvals int           `json:"approvals"`
	Operators []OperatorKey `json:"operators"`
}

// GovernChain has the changes that led from one operator set to another.
type GovernChain struct {
	Records []GovernRecord `json:"records"`
}

// GovernRecord is one change of the operator set, with its proof.
type GovernRecord struct {
	// Number of the set that resulted.
	Number uint64 `json:"number"`
	// Open is the exact bytes that operators of the previous set signed.
	Open []byte `json:"open"`
	// Approvals are their signatures.
	Approvals []Approval `json:"approvals"`
}

// ChainQuery asks for the records after a known set.
type ChainQuery struct {
	// After is the number of the set that the caller has pinned.
	After uint64 `query:"after"`
}

// GovernRequest opens a govern ceremony: a change of the operator set, of the
// approvals needed or of the policy.
type GovernRequest struct {
	// Number of the set that the change applies to. The request is refused with conflict
	// where another set is in force.
	Number uint64 `json:"number"`
	// Add are operators to add.
	Add []OperatorKey `json:"add,omitempty"`
	// Remove are fingerprints of operators to remove.
	Remove []string `json:"remove,omitempty"`
	// Approvals is how many operators must approve from then on; 0 keeps the number.
	Approvals int `json:"approvals,omitempty"`
	// Policy replaces the whole policy; none keeps it.
	Policy *Policy `json:"policy,omitempty"`
	// IfChanged opens nothing, and answers with the code "unchanged", if all this is already in force.
	// Without it such a ceremony voids all open ones, as any change does.
	IfChanged bool `json:"if_changed,omitempty"`
	CeremonyTerms
}

// Client is a user, an auditor or an approver.
type Client struct {
	// Name for people, unique among clients.
	Name string `json:"name"`
	// Fingerprint of its key or token, or of the login that it was added with.
	Fingerprint string `json:"fingerprint"`
	// Role is "user", "auditor", "approver" or "fetcher".
	Role Who `json:"role"`
	// Public is the key of an approver: its DER SubjectPublicKeyInfo.
	Public []byte `json:"public,omitempty"`
	// Prefixes of the names of the keys that a user may use; "" is every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are what a user may do under its prefixes.
	Verbs []Verb `json:"verbs,omitempty"`
	// Limits restrict how often and when a user uses keys.
	Limits []Limit `json:"limits,omitempty"`
	// Auth is "token" or "login"; absent for a client with a key.
	Auth ClientAuth `json:"auth,omitempty"`
	// Login says which JWTs log in as this client.
	Login *LoginBinding `json:"login,omitempty"`
	// EndsAt is the time from which the client has no rights; absent if it has no end.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// Ended is set if that time has come.
	Ended bool `json:"ended,omitempty"`
	// AddedAt is when it was added.
	AddedAt time.Time `json:"added_at"`
	// Added says who added it; null if that is not known.
	Added *Act `json:"added,omitempty"`
	// Granted says who last gave it rights; null if that is not known.
	Granted *Act `json:"granted,omitempty"`
	// AuditPending is set in the answer to a limit that was set although a required audit sink fails.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Clients is the list of clients.
type Clients struct {
	Clients []Client `json:"clients"`
}

// RemovedClients lists the last 10,000 removed clients. Below command version 13, it has only the removals that are
// among the last 10,000 audit records.
type RemovedClients struct {
	Clients []RemovedClient `json:"clients"`
}

// RemovedClient is a client that was removed, and has not been added again.
type RemovedClient struct {
	// Name is the name that the client had. It is absent if a restore has lost it.
	Name string `json:"name,omitempty"`
	// Fingerprint of its key, token or login.
	Fingerprint string `json:"fingerprint"`
}

// ClientAddRequest adds a client. A token, a login and an end need command version 11.
type ClientAddRequest struct {
	// Name for people, [a-z0-9][a-z0-9._-]{0,62}, unique among clients. That of an approver has no . or _.
	Name string `json:"name"`
	// Public is the key's DER SubjectPublicKeyInfo. It is empty for a token or a login.
	Public []byte `json:"public"`
	// Role is "user", "auditor", "approver" or "fetcher".
	Role Who `json:"role"`
	// Prefixes of the names of the keys that a user may use; "" is every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs are what a user may do under its prefixes.
	Verbs []Verb `json:"verbs,omitempty"`
	// Limits hold for a user from the start. They need command version 11.
	Limits []Limit `json:"limits,omitempty"`
	// Auth is "token" or "login"; absent for a client with a key.
	Auth ClientAuth `json:"auth,omitempty"`
	// Fingerprint of a token, in hexadecimal: SHA-256 of "keycustodian v1 client token", a zero byte, the 16 bytes of
	// the cluster's ID, and the token. The caller draws the token, with 256 random bits after "kct1.".
	// For a user or auditor with a key, it can take the place of Public: SHA-256 of that.
	Fingerprint string `json:"fingerprint,omitempty"`
	// Login says which JWTs log in as this client.
	Login *LoginBinding `json:"login,omitempty"`
	// EndsAt is the time from which the client has no rights; absent if it has no end.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// ValidForSeconds, in place of EndsAt, counts from when the change is made, which is after any approvals.
	ValidForSeconds int64 `json:"valid_for_seconds,omitempty"`
	// Revive allows a token that was removed. Without it, such a token is refused under any name, with the cause
	// "token_removed".
	Revive bool `json:"revive,omitempty"`
}

// ClientRemoveRequest removes a client and cuts its connections.
type ClientRemoveRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
}
