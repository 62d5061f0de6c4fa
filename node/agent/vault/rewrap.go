package vault

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent/internal/stale"
	"github.com/keycustodian/keycustodian/node/internal/batch"
)

// rewrap decrypts a ciphertext and encrypts it again, by default with the newest key version. The plaintext passes
// through this process, and the client needs permission both to decrypt and to encrypt.
//
// A batch is processed in rounds that double in size. With a single round, a client could spend its entire rate limit
// on decryptions and never get a result.
func rewrap(s *server, ctx context.Context, q *request) (*response, error) {
	return s.processItems(ctx, q, nil, func(rest items) {
		var newest newestVersion
		for size := batch.Concurrency / 2; len(rest) > 0; size *= 2 {
			round := rest[:min(size, len(rest))]
			rest = rest[len(round):]
			round.each(planDecryption)
			q.useKey(ctx, round)
			round.each(func(it *item) error { return q.planEncryption(it, it.output) })
			newest.encrypt(ctx, q, round)
			round.each(returnCiphertext)
			if !slices.ContainsFunc(round, func(it *item) bool { return it.failed == nil }) {
				// The whole round failed. Finish in one round, since each would wait for the same outage.
				size = len(rest)
			}
		}
	})
}

// newestVersion records which key version a quorum has confirmed as the newest, for the duration of one request.
type newestVersion struct {
	checked   bool   // an encryption that requested confirmation has succeeded
	confirmed uint32 // 0 if no quorum has responded
}

// encrypt is like [request.useKey], but uses the first item without an explicit version to have a quorum confirm the
// newest version. The remaining such items specify that version, because they may reach nodes that lag behind. If the
// first item fails, each of them requests its own confirmation.
func (n *newestVersion) encrypt(ctx context.Context, q *request, all items) {
	var named, unnamed items
	for _, it := range all {
		if it.failed == nil && it.use.version == 0 {
			unnamed = append(unnamed, it)
		} else {
			named = append(named, it)
		}
	}
	for count := 1; !n.checked && len(unnamed) > 0; count = len(unnamed) {
		n.encryptAndConfirm(ctx, q, unnamed[:count])
		unnamed = unnamed[count:]
	}
	for _, it := range unnamed {
		it.use.version = n.confirmed
	}
	q.useKey(ctx, append(named, unnamed...))
}

// encryptAndConfirm encrypts the items individually and records the version used. If no quorum has confirmed that
// version, it adds a warning instead.
func (n *newestVersion) encryptAndConfirm(ctx context.Context, q *request, all items) {
	confirming, wasStale := stale.WithTracking(ctx)
	q.useOneByOne(confirming, all)
	all.each(func(it *item) error {
		n.checked = true
		if wasStale() {
			q.warn("version %d may not be the newest, because no majority has confirmed it: "+
				"rewrap again before you raise min_decryption_version", it.use.version)
		} else {
			n.confirmed = it.use.version
		}
		return nil
	})
}
