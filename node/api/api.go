// Package api defines the HTTP API of a node: its routes, bodies, headers and error codes. The server, the
// Go client and nodectl all use these definitions. This package is for users of packages client and
// operator, whose requests, responses and errors are declared here, and for authors of other clients. Its
// API is stable.
//
// Start with [Routes], the table of all routes. The OpenAPI document ([Document]) is made
// from it, and the server is tested against it.
//
// Bodies are JSON, except where a route takes secrets (see [EncodeSecrets]). Bytes are
// standard base64, identities (nodes, clusters, ceremonies) 32 and fingerprints 64 lower-case
// hexadecimal digits, times RFC 3339 in UTC, durations whole seconds. A server refuses fields
// that it does not know; a client ignores them. Key names contain "/", so a request names its
// key in the query or the body, never in the path.
//
// A caller is identified by its key. It connects with TLS 1.3 and a self-signed client
// certificate, and is known by the SHA-256 of its DER SubjectPublicKeyInfo. A unix socket of
// mode 0600 has routes of its own and is never an operator.
//
//	POST /v1/key/sign
//	{"key": "tables-2026@2", "hash": "sha256", "inputs": ["uU0nuZNNPgilLlLX2n2r+sSE7+N6U4DukIj3rOLvzek="]}
package api

import "time"

// Headers of requests and answers.
const (
	// HeaderRequest carries the request ID of a change: 32 hexadecimal digits for 16 random
	// bytes. Sending the same ID again changes nothing and gets the same answer.
	HeaderRequest = "Idempotency-Key"
	// HeaderNode names the node that answered, by its ID.
	HeaderNode = "X-Custodian-Node"
	// HeaderStateAge is how many seconds ago the answering node last heard from a quorum,
	// with a decimal fraction; 0 for a linearizable answer, -1 where the node never heard
	// from one.
	HeaderStateAge = "X-Custodian-State-Age"
	// HeaderInterim, with any value, asks for interim answers (102 Processing) with HeaderExpected
	// while the answer takes long.
	HeaderInterim = "X-Custodian-Interim"
	// HeaderExpected is in how many seconds the node expects to answer.
	HeaderExpected = "X-Custodian-Expected"
	// HeaderRepeated, with any value, says that the client has sent the same use of a key to another
	// node just before. The two are then counted once against the client's limits.
	HeaderRepeated = "X-Custodian-Repeated"
	// HeaderNotPassedOn is in the answer to a use of a key that had to wait for the node's device and
	// could not be passed on to another node. The client may choose the node for each further use.
	HeaderNotPassedOn = "X-Custodian-Not-Passed-On"
	// HeaderWillConfirm, with any value in a request for a backup, keeps the node from counting the
	// backup until the caller confirms it by [ClusterBackupConfirm].
	HeaderWillConfirm = "X-Custodian-Will-Confirm"
)

// Types of bodies.
const (
	TypeJSON    = "application/json"
	TypeSecrets = "application/vnd.keycustodian.secrets"
	TypeText    = "text/plain; version=0.0.4"
	TypeBackup  = "application/vnd.keycustodian.backup"
)

// Maximums.
const (
	// MaxBody is the largest body of a request in bytes.
	MaxBody = 1 << 20
	// MaxMessage is the largest document to be encrypted, signed whole (Ed25519)
	// or authenticated, in bytes.
	MaxMessage = 256 << 10
	// MaxCiphertext is the largest ciphertext in bytes: what AES-GCM makes of
	// MaxMessage, with nonce (12) and tag (16).
	MaxCiphertext = MaxMessage + 12 + 16
	// MaxInputs is the most inputs of one sign request.
	MaxInputs = 1000
	// MaxRandom is the most random bytes of one answer.
	MaxRandom = 64 << 10
	// MaxPage is the most entries of one page. DefaultPage is how many a page has where the
	// request does not say.
	MaxPage     = 1000
	DefaultPage = 100
	// MaxWait is how long a request may wait for a change.
	MaxWait = 30 * time.Second
	// MaxSecret is the longest secret in bytes.
	MaxSecret = 4096
)

// Ack answers a change that has no other result.
type Ack struct {
	// Index is the position in the log at which the change was applied; 0 where it was not
	// written to the log.
	Index uint64 `json:"index"`
	// AuditPending is set in the answer to a change that was made although a required audit sink
	// fails. The sink gets the record when it works again.
	AuditPending bool `json:"audit_pending,omitempty"`
}
