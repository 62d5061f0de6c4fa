package secret

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
)

// Hasher computes keyed hashes, by which a process can recognise a secret, such as a rejected PIN, without
// retaining it. Use [NewHasher] to create one.
type Hasher struct{ key [32]byte }

// NewHasher returns a Hasher with a random key.
func NewHasher() (h Hasher) {
	rand.Read(h.key[:])
	return h
}

// Sum returns the HMAC-SHA-256 of b.
func (h *Hasher) Sum(b *Bytes) (sum [sha256.Size]byte) {
	mac := hmac.New(sha256.New, h.key[:])
	b.With(func(p []byte) { mac.Write(p) })
	mac.Sum(sum[:0])
	return sum
}
