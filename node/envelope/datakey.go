package envelope

import (
	"container/list"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// keySize is the length of a data key in bytes.
const keySize = 32

// dataKey is a data key in memory, or one that is being fetched.
type dataKey struct {
	id    [16]byte
	ready chan struct{} // closed when the rest of this block is set
	err   error
	key   *secret.Bytes
	// valueAEAD seals and opens values. It is made once, because each cipher leaves a set of
	// round keys on the heap.
	valueAEAD cipher.AEAD

	// The lock of the cache protects the fields below.
	refs        int // callers that wait for it or use it, and the one that fetches it
	uses, bytes uint64
	evicted     bool // removed from the cache: the last user wipes it
	cachedAt    time.Time
	expiryTimer *time.Timer
	lruElement  *list.Element // nil until it is unwrapped

	// These are only for data keys that this sealer made: see rows.go.
	row        row
	check      *pendingCheck // the running check of its row, or nil
	checkTimer *time.Timer   // starts the next check after a value was sealed, or nil
}

// No data key encrypts anything itself. Each purpose has its own key, derived from the data
// key, so that a value is never taken for a part of a stream. The ID is derived too. It binds
// a value to its data key, which AES-GCM does not do, and shows when a store returns the
// wrong wrapped key.
const (
	purposeID     = "id"
	purposeValue  = "value"
	purposeStream = "stream"
)

// derive returns n bytes of HKDF-SHA256 of a data key, without a salt. The caller wipes the
// result.
func derive(key *secret.Bytes, purpose string, n int) (derived []byte, err error) {
	key.With(func(p []byte) {
		if len(p) != keySize { // it is wiped, or the unwrapped bytes are no data key
			err = ErrOpen
			return
		}
		derived, err = hkdf.Key(sha256.New, p, nil, "keycustodian envelope v1 "+purpose, n)
	})
	return derived, err
}

func deriveID(key *secret.Bytes) (id [16]byte, err error) {
	derived, err := derive(key, purposeID, len(id))
	copy(id[:], derived)
	return id, err
}

// valueCipher is AES-256-GCM that puts its nonce of 12 random bytes in front of each
// ciphertext.
func valueCipher(key *secret.Bytes) (aead cipher.AEAD, err error) {
	secret.Do(func() {
		var derived []byte
		if derived, err = derive(key, purposeValue, 32); err != nil {
			return
		}
		defer secret.Wipe(derived)
		var block cipher.Block
		if block, err = aes.NewCipher(derived); err == nil {
			aead, err = cipher.NewGCMWithRandomNonce(block)
		}
	})
	return aead, err
}
