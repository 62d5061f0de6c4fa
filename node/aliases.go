package node

import "github.com/keycustodian/keycustodian/fsm"

// Aliases for types of the replicated state, so that a program need not import package fsm. That package documents
// their limits and defaults.
type (
	// Operator is a person who approves ceremonies, identified by a name and a public key.
	Operator = fsm.Operator
	// Policy holds the cluster-wide settings on which the operators have agreed. The zero value suits most clusters.
	Policy = fsm.Policy
	// Verbs is a set of key operations, combined with |.
	Verbs = fsm.Verbs
	// RequestID makes a change idempotent. It consists of 16 random bytes, and must be the same for each retry.
	RequestID = fsm.RequestID
)

// The key operations, for [KeySpec].Usage.
const (
	Sign    = fsm.Sign    // create signatures: RSA, ECDSA, Ed25519, ML-DSA
	Verify  = fsm.Verify  // check signatures
	Encrypt = fsm.Encrypt // encrypt: RSA, AES
	Decrypt = fsm.Decrypt // decrypt: RSA, AES
	Derive  = fsm.Derive  // compute a shared secret with ECDH: ECDSA keys
	MAC     = fsm.MAC     // compute a MAC: AES, HMAC
)

// Errors from the replicated state that a program can test for with errors.Is.
var (
	// ErrNotFound indicates that the requested object, such as a key or a key version, does not exist.
	ErrNotFound error = fsm.NotFound
	// ErrExists indicates that a name is taken. A key's name remains taken even after the key is destroyed.
	ErrExists error = fsm.Exists
)
