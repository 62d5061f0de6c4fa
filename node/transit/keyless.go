package transit

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file implements the operations of Vault's Transit API that involve no key.

// randomBytes returns random bytes from the custodian. Their number can be specified in the request's "bytes" field or
// in its path, which takes precedence.
func randomBytes(s *server, ctx context.Context, q *request) (*response, error) {
	n := q.fields.number("bytes")
	if inPath, err := strconv.Atoi(q.pathValue("{bytes}")); err == nil {
		if q.fields.has("bytes") && n != inPath {
			q.warn("Endpoint ignored the bytes parameter, because the path specifies %d", inPath)
		}
		n = inPath
	}
	if n < 1 || n > api.MaxRandom {
		return nil, invalid("bytes: must be between 1 and %d", api.MaxRandom)
	}
	random, err := s.custodian.Random(ctx, n)
	if err != nil {
		return nil, s.explain(ctx, err, api.VerbRandom, "")
	}
	return &response{data: map[string]any{"random_bytes": q.encodeOutput(random)}}, nil
}

// hash computes a digest locally, without calling the custodian.
func hash(_ *server, _ context.Context, q *request) (*response, error) {
	if !q.fields.has("input") {
		return nil, invalid("missing input")
	}
	name := q.hashName("algorithm", "hash_algorithm")
	if hashes[name] == 0 {
		return nil, invalid("unsupported algorithm %.40q: must be one of %s",
			name, strings.Join(slices.Sorted(maps.Keys(hashes)), ", "))
	}
	h := hashes[name].New()
	h.Write(q.fields.data("input"))
	return &response{data: map[string]any{"sum": q.encodeOutput(h.Sum(nil))}}, nil
}

func (q *request) encodeOutput(content []byte) string {
	if q.fields.text("format") == "hex" {
		return hex.EncodeToString(content)
	}
	return base64.StdEncoding.EncodeToString(content)
}

// configureUpsert serves config/keys. Upsert is Vault's term for creating a key on its first use for encryption. It is
// permanently disabled here.
func configureUpsert(_ *server, _ context.Context, q *request) (*response, error) {
	if q.fields.has("disable_upsert") && !q.fields.flag("disable_upsert") {
		return nil, invalid("disable_upsert false is not supported: encrypting never creates a key, " +
			"because a mistyped key name could never be reused; create each key at keys/NAME first")
	}
	return &response{data: map[string]any{"disable_upsert": true}}, nil
}

// minCacheSize is the smallest non-zero cache size that Vault accepts.
const minCacheSize = 10

// configureCache serves cache-config. It validates the size and then ignores it, because no secret keys are cached.
func configureCache(_ *server, _ context.Context, q *request) (*response, error) {
	if size := q.fields.number("size"); size >= minCacheSize {
		q.warn("size has no effect and stays 0: keys are held in the HSMs and are not cached")
	} else if size != 0 {
		return nil, invalid("size: must be 0, or at least %d", minCacheSize)
	}
	return &response{data: map[string]any{"size": 0}}, nil
}
