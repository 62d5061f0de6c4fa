package custodian

import (
	"context"
	"crypto"
)

// HMACer is an optional interface for a [Custodian] that supports HMAC keys. The result of [FromClient] implements it.
type HMACer interface {
	// HMAC returns the HMAC of message. hash must be SHA-256, SHA-384 or SHA-512.
	HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error)
}

func (r *remote) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return r.client().HMAC(ctx, key, hash, message)
}

// HMAC implements [HMACer] for the wrapper that [Recorded] returns. It forwards the call and reports its outcome.
func (r *recordedAll) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return record(r.recorded, ctx, "mac", key, func() ([]byte, error) { return r.all.HMAC(ctx, key, hash, message) })
}
