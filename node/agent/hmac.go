package agent

import (
	"context"
	"crypto"
)

// HMACer has a further method of a [Custodian] with HMAC keys. The result of [FromClient] is one.
type HMACer interface {
	// HMAC returns the HMAC of a message with SHA-256, SHA-384 or SHA-512.
	HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error)
}

func (r *recordedAll) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return record(r.recorded, ctx, "mac", key, func() ([]byte, error) { return r.all.HMAC(ctx, key, hash, message) })
}
