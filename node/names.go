package node

import "github.com/keycustodian/keycustodian/fsm"

// Types of the replicated state, so that a program need not import package fsm. That
// package documents lengths and defaults.
type (
	// Operator is a person who approves ceremonies, by name and public key.
	Operator = fsm.Operator
	// Policy has the rules on which the operators agreed for all keys. The zero value
	// suits most clusters.
	Policy = fsm.Policy
	// Verbs are operations that are allowed with a key, combined with |.
	Verbs = fsm.Verbs
	// RequestID makes it harmless to repeat a change: 16 random bytes, the same for
	// each repetition.
	RequestID = fsm.RequestID
)

// Operations with a key, for Verb of a [KeyUse] and Usage of a [KeySpec].
const (
	Sign    = fsm.Sign    // make signatures: RSA, ECDSA, Ed25519
	Verify  = fsm.Verify  // check signatures
	Encrypt = fsm.Encrypt // encrypt: RSA, AES
	Decrypt = fsm.Decrypt // decrypt: RSA, AES
	Derive  = fsm.Derive  // compute a shared secret with ECDH: ECDSA keys
	MAC     = fsm.MAC     // compute a MAC: AES
)

// Refusals of the replicated state on which a program can act. Test them with errors.Is.
var (
	// ErrNotFound: there is no such key, or no such version of it.
	ErrNotFound error = fsm.NotFound
	// ErrExists: the name is taken. The name of a key stays taken even after the key is destroyed.
	ErrExists error = fsm.Exists
)
