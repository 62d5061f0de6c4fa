package tobesigned

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
)

// A signing request normally contains only a digest, from which approvers cannot see what they would authorise.
// The caller therefore stores the original message in the context, and the code that requests approvals attaches it.

// MaxSize is the maximum size, in bytes, of a message that a request can attach for its approvers to review.
const MaxSize = 256 << 10

type sourceKey struct{}

// WithMessage returns a context that carries message, so that a request to sign its digest can attach it.
func WithMessage(ctx context.Context, message []byte) context.Context {
	return WithSource(ctx, func() []byte { return message })
}

// WithSource is like [WithMessage] for a message that is expensive to obtain. source is not called until [FromContext]
// is, which happens only when a request still needs approvals.
func WithSource(ctx context.Context, source func() []byte) context.Context {
	return context.WithValue(ctx, sourceKey{}, source)
}

// FromContext returns the message that ctx carries, or nil if it is missing, empty or larger than [MaxSize].
func FromContext(ctx context.Context) []byte {
	if source, ok := ctx.Value(sourceKey{}).(func() []byte); ok {
		if message := source(); len(message) > 0 && len(message) <= MaxSize {
			return message
		}
	}
	return nil
}

// SignerInput returns the input that a [crypto.Signer] expects for message. That is its digest, or the message itself
// if hash is 0, as for Ed25519. It returns nil if the hash function is not linked into the program.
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

// MatchesDigest reports whether message has the given digest, by which a ceremony identifies the input to sign.
// If hash is 0, as for Ed25519, the ceremony uses SHA-256.
func MatchesDigest(message []byte, hash crypto.Hash, digest []byte) bool {
	if hash == 0 {
		sum := sha256.Sum256(message)
		return bytes.Equal(sum[:], digest)
	}
	return len(digest) > 0 && bytes.Equal(SignerInput(hash, message), digest)
}

// A Recorder retains a copy of a streamed message, for example while the message is hashed. Once the total size
// exceeds the limit, it discards all of the data, because a partial message would not match the digest.
type Recorder struct {
	Limit    int // maximum size in bytes; 0 means [MaxSize]
	buf      []byte
	tooLarge bool
}

// Write implements io.Writer. It never fails.
func (r *Recorder) Write(p []byte) (int, error) {
	r.tooLarge = r.tooLarge || len(r.buf)+len(p) > cmp.Or(r.Limit, MaxSize)
	if r.tooLarge {
		r.buf = nil
	} else {
		r.buf = append(r.buf, p...)
	}
	return len(p), nil
}

// Bytes returns everything that was written, or nil if the limit was exceeded.
func (r *Recorder) Bytes() []byte { return r.buf }
