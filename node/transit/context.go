package transit

// Programs pass Transit's field "context" to separate tenants or records, for which Vault derives a key from it. The
// devices derive no keys, so this file binds the context to an AES ciphertext through GCM's additional data instead.
//
// Ciphertexts from Vault and from earlier releases are not bound, and decrypt with any context. A bound ciphertext
// starts with a marker, so that either kind takes one key operation. Trying both in turn would take two approvals,
// count twice against a rate limit, and audit a failure for an intact value. The marker need not be authenticated: if
// it is added or removed, decryption uses other additional data, and fails.
//
// See "Vault's ciphertexts and signatures" in docs/format.md.

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

const (
	// bindingSince is the command version from which contexts are bound. The previous release cannot decrypt a bound
	// ciphertext. Decryption does not depend on the version, because a restore can lower it.
	bindingSince = 15
	// boundMarker precedes a bound ciphertext, and reads "WithContext1" in base64. A ciphertext that is not bound
	// starts with a random nonce, which matches with a probability of 2^-72.
	boundMarker = "\x5a\x2b\x61\x0a\x89\xed\x7b\x1b\x75"
	// boundDataPrefix starts the additional data of a bound ciphertext, and of no other.
	boundDataPrefix = "keycustodian transit context v1 "
	// gcmOverhead is the size of the nonce and the tag of an AES ciphertext. The overhead of RSA-OAEP is larger.
	gcmOverhead = 12 + 16
)

func (it *item) hasContext() bool { return len(it.data("context")) > 0 }

// additionalData returns the additional data for an item's encryption or decryption. For a bound item, it contains a
// hash of the fields, so that a long context cannot exceed a device's limit on the size of an input.
func (it *item) additionalData() ([]byte, error) {
	associated := it.data("associated_data")
	if !it.bound {
		if bytes.HasPrefix(associated, []byte(boundDataPrefix)) {
			// The request could otherwise decrypt or forge a bound ciphertext without sending its context.
			return nil, invalid("associated_data must not start with %q, which is reserved for values with a context",
				boundDataPrefix)
		}
		return associated, nil
	}
	h := sha256.New()
	for _, part := range [][]byte{it.data("context"), associated} {
		h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(part))))
		h.Write(part)
	}
	return hex.AppendEncode([]byte(boundDataPrefix), h.Sum(nil)), nil
}

// bindContexts marks the items that have a context as bound, if the cluster's command version allows it. If the version
// is unknown, those items fail.
func (q *request) bindContexts(ctx context.Context, all items) {
	withContext := slices.DeleteFunc(slices.Clone(all), func(it *item) bool {
		return it.failure != nil || !it.hasContext()
	})
	if len(withContext) == 0 {
		return
	}
	canBind, err := q.server.custodian.HasCommandVersion(ctx, bindingSince)
	if err != nil {
		err = q.server.explain(ctx, err, api.VerbEncrypt, q.keyName)
	} else if !canBind {
		q.warn("Endpoint ignored context, so the ciphertext decrypts with any context: %s",
			hints.For(cause.ContextIgnored))
	}
	withContext.each(func(it *item) error {
		it.bound = canBind
		return err
	})
}

// repeatBoundRSAEncryptions encrypts items again without their context if the key turns out to be an RSA key. Vault
// ignores the context for such a key, and its ciphertexts keep their standard form. The ciphertext's size shows the
// key's type, which a client that may only encrypt cannot look up. RSA encryption involves no device and no rate limit.
func (q *request) repeatBoundRSAEncryptions(ctx context.Context, all items) {
	var repeated items
	all.each(func(it *item) (err error) {
		if it.bound && len(it.output) > len(it.input.Input)+gcmOverhead {
			repeated = append(repeated, it)
			it.bound = false
			it.input.Additional, err = it.additionalData()
		}
		return err
	})
	if len(repeated) > 0 {
		q.warn("Endpoint ignored context, which requires an AES key: with an RSA key, use associated_data")
		q.runKeyOps(ctx, repeated)
	}
}
