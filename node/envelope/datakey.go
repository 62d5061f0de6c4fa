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

// keySize is the length in bytes of a data key, and of the AES-256 keys that are derived from it.
const keySize = 32

// dataKey is a cache entry: an unwrapped data key, or one that is being loaded.
type dataKey struct {
	id    [16]byte
	ready chan struct{} // closed when loading has finished; err, key and valueAEAD may then be read
	err   error
	key   *secret.Bytes
	// valueAEAD seals and opens values. It is created only once, because each cipher leaves a set of round keys
	// on the heap.
	valueAEAD cipher.AEAD

	// The fields below are guarded by cache.mu.
	refs        int    // references held by callers, the load, and running or scheduled row checks
	uses, bytes uint64 // usage that counts against cache.maxUses and cache.maxBytes
	evicted     bool   // if true, releasing the last reference wipes the key
	cachedAt    time.Time
	expiryTimer *time.Timer
	lruElement  *list.Element // nil until the key is loaded

	// These fields are used only for data keys that this sealer generated. A restore of the Store can remove such
	// a key's row, so the sealer runs row checks, which write a missing row again. See rows.go.
	row        rowState
	check      *pendingCheck // the row check in progress, or nil
	checkTimer *time.Timer   // starts the next scheduled row check, or nil
}

// These are the purposes for derive. A data key never encrypts anything directly. Values and streams use
// separate derived keys, so that a value cannot be mistaken for part of a stream. The ID is also derived.
// It binds a value to its data key, which AES-GCM alone does not, and reveals when a store returns the
// wrong wrapped key.
const (
	purposeID     = "id"
	purposeValue  = "value"
	purposeStream = "stream"
)

// derive derives n bytes from a data key with HKDF-SHA256 and no salt. The caller must wipe a result that
// is secret.
func derive(key *secret.Bytes, purpose string, n int) (derived []byte, err error) {
	key.With(func(p []byte) {
		if len(p) != keySize { // the key has been wiped, or the unwrapped bytes are not a data key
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

// valueCipher returns the AES-256-GCM cipher for values. It prepends a random 12-byte nonce to each ciphertext.
func valueCipher(key *secret.Bytes) (aead cipher.AEAD, err error) {
	secret.Do(func() {
		var derived []byte
		if derived, err = derive(key, purposeValue, keySize); err != nil {
			return
		}
		defer secret.Wipe(derived)
		var block cipher.Block
		if block, err = aes.NewCipher(derived); err != nil {
			return
		}
		aead, err = cipher.NewGCMWithRandomNonce(block)
	})
	return aead, err
}
