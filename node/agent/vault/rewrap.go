package vault

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent/internal/stale"
	"github.com/keycustodian/keycustodian/node/internal/batch"
)

// rewrap encrypts the plaintext of a ciphertext again, with the newest version of the key. The plaintext passes
// through the agent, and the client needs the rights to encrypt and to decrypt.
//
// A batch is done in rounds that double in size. In a single round, a client could spend its whole rate limit on
// decryptions, and so never get a result.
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
				size = len(rest) // each further round would wait for the same outage
			}
		}
	})
}

// newestVersion is what one request has found out about the newest version of its key.
type newestVersion struct {
	checked   bool
	confirmed uint32 // 0 if no majority has answered
}

// encrypt is useKey, but the first item that names no version has a majority confirm the newest one. The others then
// name that version, since they may reach other nodes. If the first one fails, each of them asks again.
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

func (n *newestVersion) encryptAndConfirm(ctx context.Context, q *request, all items) {
	confirming, wasStale := stale.WithTracking(ctx)
	q.useOneByOne(confirming, all)
	all.each(func(it *item) error {
		if n.checked = true; wasStale() {
			q.warn("version %d may not be the newest, because no majority has confirmed it: "+
				"rewrap again before you raise min_decryption_version", it.use.version)
		} else {
			n.confirmed = it.use.version
		}
		return nil
	})
}
