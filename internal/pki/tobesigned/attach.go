package tobesigned

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
)

// MaxSize is the most bytes that a request can carry for its approvers.
const MaxSize = 256 << 10

type sourceKey struct{}

// WithMessage returns a context under which a request to sign the digest of message can attach message.
func WithMessage(ctx context.Context, message []byte) context.Context {
	return WithSource(ctx, func() []byte { return message })
}

// WithSource is With for bytes that cost something to get. source is called only when approvals are missing.
func WithSource(ctx context.Context, source func() []byte) context.Context {
	return context.WithValue(ctx, sourceKey{}, source)
}

// FromContext returns the bytes of a context, or nil if there are none or more than [MaxSize].
func FromContext(ctx context.Context) []byte {
	if source, ok := ctx.Value(sourceKey{}).(func() []byte); ok {
		if message := source(); len(message) > 0 && len(message) <= MaxSize {
			return message
		}
	}
	return nil
}

// SignerInput returns what a signer gets for a message: its digest, or with the hash 0 of Ed25519 the message.
// It returns nil for a hash that the program lacks.
func SignerInput(hash crypto.Hash, message []byte) []byte {
	if hash == 0 {
		return message
	}
	if !hash.Available() {
		return nil
	}
	h := hash.New()
	h.Write(message)
	return h.Sum(nil)
}

// MatchesDigest reports whether message has the digest by which a ceremony names an input. With the hash 0
// of Ed25519 that is its SHA-256.
func MatchesDigest(message []byte, hash crypto.Hash, digest []byte) bool {
	if hash == 0 {
		sum := sha256.Sum256(message)
		return bytes.Equal(sum[:], digest)
	}
	return len(digest) > 0 && bytes.Equal(SignerInput(hash, message), digest)
}

// Recorder keeps what is written to it, unless that is more than its limit.
type Recorder struct {
	Limit    int // in bytes; 0 is [MaxSize]
	buf      []byte
	tooLarge bool
}

// Write implements io.Writer. It never fails.
func (r *Recorder) Write(p []byte) (int, error) {
	if r.tooLarge = r.tooLarge || len(r.buf)+len(p) > cmp.Or(r.Limit, MaxSize); r.tooLarge {
		r.buf = nil
	} else {
		r.buf = append(r.buf, p...)
	}
	return len(p), nil
}

// Bytes returns all that was written, or nil.
func (r *Recorder) Bytes() []byte { return r.buf }
