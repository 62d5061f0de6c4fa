package transit

import (
	"context"
	"encoding/base64"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
)

func isHMAC(key api.Key) bool { return keytype.ByName(key.Type).Family == keytype.HMAC }

// computeHMAC serves Vault's hmac endpoint. It computes an HMAC for each item: each element of a batch, or the request
// itself.
func computeHMAC(s *server, ctx context.Context, q *request) (*response, error) {
	hashName := q.hashName("algorithm", "hash_algorithm")
	// Look up the key first, so that a failed lookup fails the whole request instead of each item.
	if _, err := q.keyFor(uint32(q.fields.number("key_version"))); err != nil {
		return nil, err
	}
	return s.processItems(ctx, q, nil, func(all items) {
		all.each(func(it *item) error {
			key, number, err := q.keyToSign(it)
			if err != nil {
				return err
			}
			return q.prepareHMAC(ctx, it, key, number, hashName)
		})
		q.runKeyOps(ctx, all)
		all.each(func(it *item) error {
			it.result = map[string]any{"hmac": encode(it.op.version, it.output, base64.StdEncoding)}
			return nil
		})
	})
}

// prepareHMAC prepares an item so that [request.runKeyOps] computes the HMAC of its input. number is the key version,
// or 0 for the newest.
func (q *request) prepareHMAC(ctx context.Context, it *item, key api.Key, number uint32, hashName string) error {
	switch {
	case !isHMAC(key):
		return keyError("hmac: key %s is of type %s, but HMAC requires a key of type hmac here: "+
			"create a separate key with type=hmac",
			key.Name, typeOf(key))
	case !keytype.IsHMACHash(hashes[hashName]):
		return keyError("algorithm: unsupported algorithm %.40q: HMAC requires sha2-256, sha2-384 or sha2-512",
			hashName)
	case !it.has("input"):
		return invalid("missing input")
	}
	version, err := q.enabledVersion(ctx, key, number)
	it.op = keyOp{verb: api.VerbMAC, version: version.Number, hash: hashes[hashName]}
	it.input.Input = it.data("input")
	return err
}
