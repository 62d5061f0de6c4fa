package fsm

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// For the test that docs/format.md names every field.
type (
	RequestRow = request
	Message    = message
)

// NewBody lets tests find every kind.
func NewBody(kind Kind) Body { return newBody(kind) }

// HashRow lets a test check which parts of a row count for the digest.
func HashRow(r *RequestRow) dkek.Hash { return hashRow(r, new(bytes.Buffer)) }

// KeyTypeRow returns what the state knows of a key type; the version is 0 if it knows nothing.
func KeyTypeRow(keyType hsm.KeyType) (since uint64, curveOID string) {
	return keyTypes[keyType].since, keyTypes[keyType].oid
}

// PostponeKeyType lets a key type come with another command version, until the end of a test that is not parallel.
func PostponeKeyType(t *testing.T, keyType hsm.KeyType, since uint64) {
	row := keyTypes[keyType]
	t.Cleanup(func() { keyTypes[keyType] = row })
	keyTypes[keyType] = keyTypeRow{since, row.oid}
}

// PolicyFacts is how many facts an audit record has about a policy.
func PolicyFacts() int { return len(Policy{}.facts()) }
