// Package api defines the HTTP API of a node: its routes, bodies, headers and error codes. The server, the
// Go client and nodectl all use these definitions. This package is for users of packages client and
// operator, whose requests, responses and errors are declared here, and for authors of other clients. Its
// API is stable.
//
// Start with [Routes], the table of all routes. The OpenAPI document ([Document]) is generated
// from that table, and the server is tested against it. The glossary in
// docs/getting-started/concepts.md defines terms such as ceremony, log time and command version.
//
// Bodies are JSON, except for secrets (see [EncodeSecrets]), backups and metrics. Byte strings are
// standard base64. The ID of a node, cluster or ceremony has 32 lower-case hexadecimal digits, and
// a fingerprint has 64. Times are RFC 3339 in UTC, and durations are in seconds. A server rejects
// unknown fields, whereas a client ignores them. Key names can contain "/", so a request specifies
// its key in the query or the body, never in the path.
//
// A caller connects with TLS 1.3 and a self-signed client certificate. It is identified by its
// fingerprint, the SHA-256 of its DER SubjectPublicKeyInfo. A node's Unix socket, which has mode
// 0600, serves its own set of routes, and a caller on the socket is never treated as an operator.
//
// For example, this request signs one digest:
//
//	POST /v1/key/sign
//	{"key": "tables-2026@2", "hash": "sha256", "inputs": ["uU0nuZNNPgilLlLX2n2r+sSE7+N6U4DukIj3rOLvzek="]}
package api

import "time"

// These are the headers of requests and responses.
const (
	// HeaderRequest carries the request ID of a change: 32 hexadecimal digits for 16 random
	// bytes. A retry with the same ID changes nothing and receives the same response.
	HeaderRequest = "Idempotency-Key"
	// HeaderNode carries the ID of the responding node.
	HeaderNode = "X-Custodian-Node"
	// HeaderStateAge is the number of seconds, with a decimal fraction, since the responding node
	// was last up to date with a quorum. It is 0 for a linearizable response, and -1 if the node
	// has had no such contact.
	HeaderStateAge = "X-Custodian-State-Age"
	// HeaderInterim, with any value, requests interim responses (102 Processing) during a slow
	// request. They carry HeaderExpected.
	HeaderInterim = "X-Custodian-Interim"
	// HeaderExpected is the number of seconds until the node expects to respond.
	HeaderExpected = "X-Custodian-Expected"
	// HeaderRepeated, with any value, indicates that the client has just sent the same key operation
	// to another node. The two requests then count only once against the client's limits.
	HeaderRepeated = "X-Custodian-Repeated"
	// HeaderNotPassedOn is set in the response to a key operation that had to queue for the node's device,
	// and that the node could not forward to another node. The client may then balance the load itself.
	HeaderNotPassedOn = "X-Custodian-Not-Passed-On"
	// HeaderWillConfirm, with any value in a backup request, announces that the caller will confirm with
	// [ClusterBackupConfirm] that the file is stored. Until then, the node does not regard the backup as made.
	HeaderWillConfirm = "X-Custodian-Will-Confirm"
	// HeaderMachine, in the check or confirmation of a backup, has hashes of the caller's machine ID and boot ID. A
	// backup does not count as off-site if it is on a member's machine, or if the header is missing.
	HeaderMachine = "X-Custodian-Machine"
)

// These are the media types of request and response bodies.
const (
	TypeJSON    = "application/json"
	TypeSecrets = "application/vnd.keycustodian.secrets"
	TypeText    = "text/plain; version=0.0.4"
	TypeBackup  = "application/vnd.keycustodian.backup"
)

// These are the limits on requests and responses.
const (
	// MaxBody is the maximum size of a request body in bytes.
	MaxBody = 1 << 20
	// MaxMessage is the maximum size in bytes of a message to be encrypted, authenticated, or
	// signed without prehashing (Ed25519).
	MaxMessage = 256 << 10
	// MaxCiphertext is the maximum size of a ciphertext in bytes: MaxMessage plus the 12-byte
	// nonce and the 16-byte tag of AES-GCM.
	MaxCiphertext = MaxMessage + 12 + 16
	// MaxInputs is the maximum number of inputs in a sign request.
	MaxInputs = 1000
	// MaxRandom is the maximum number of random bytes in a response.
	MaxRandom = 64 << 10
	// MaxPage is the maximum number of entries in a page. DefaultPage applies if the request
	// specifies no limit.
	MaxPage     = 1000
	DefaultPage = 100
	// MaxWait is how long a request may wait for a change.
	MaxWait = 30 * time.Second
	// MaxSecret is the maximum size of a secret in bytes.
	MaxSecret = 4096
)

// Ack is the response to a change that has no other result.
type Ack struct {
	// Index is the log index at which the change was applied, or 0 if it was not written to the log.
	Index uint64 `json:"index"`
	// AuditPending is true if the change was made although a required audit sink (a destination for audit records
	// whose failure normally blocks changes) is failing. The sink receives the record when it recovers.
	AuditPending bool `json:"audit_pending,omitempty"`
}
