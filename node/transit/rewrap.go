package transit

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/node/cluster/batch"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// rewrap decrypts a ciphertext and encrypts it again, by default with the newest key version. The plaintext passes
// through this process, and the client needs permission both to decrypt and to encrypt.
//
// The new ciphertext is bound to a context only if the old one was. A ciphertext that is not bound decrypts with any
// context, so nothing shows that the request has the right one, and binding a wrong one would lock the application out.
//
// A request has one item for each ciphertext. The items are processed in rounds that double in size, and each round
// decrypts and re-encrypts its items before the next one starts. A client that reaches its rate limit partway thus gets
// the results of the earlier rounds, instead of spending the entire limit on decryptions.
func rewrap(s *server, ctx context.Context, q *request) (*response, error) {
	return s.processItems(ctx, q, nil, func(rest items) {
		var newest newestVersion
		for size := batch.Concurrency / 2; len(rest) > 0; size *= 2 {
			round := rest[:min(size, len(rest))]
			rest = rest[len(round):]
			// A prepare step only sets up an item's key operation. runKeyOps performs it and stores the result, here
			// the plaintext, in it.output. Once an item has failed, the later steps skip it.
			round.each(prepareDecryption)
			q.runKeyOps(ctx, round)
			round.each(func(it *item) error {
				if it.hasContext() && !it.bound {
					q.warn("Endpoint ignored context for a ciphertext that is not bound to one: " +
						"to bind an AES ciphertext, decrypt it, and encrypt it with the context")
				}
				return q.prepareEncryption(it, it.output)
			})
			newest.encrypt(ctx, q, round)
			q.finishEncryptions(ctx, round)
			if !slices.ContainsFunc(round, func(it *item) bool { return it.failure == nil }) {
				// The whole round failed, perhaps because of an outage. Put all remaining items into the next round,
				// so that the request does not wait for that outage in round after round.
				size = len(rest)
			}
		}
	})
}

// newestVersion records which key version a quorum has confirmed as the newest, for the duration of one request.
//
// Clients rewrap after a rotation, and then disable the old versions. A node that has missed the rotation would encrypt
// with an old version, and the new ciphertext would become undecryptable.
type newestVersion struct {
	checked   bool   // an encryption that requested confirmation has succeeded, with or without a quorum
	confirmed uint32 // 0 if no quorum has responded, which lets each node use the newest version that it has
}

// encrypt encrypts the prepared items. Those without an explicit version use the confirmed newest version.
func (n *newestVersion) encrypt(ctx context.Context, q *request, all items) {
	var unversioned, others items
	for _, it := range all {
		if it.failure == nil && it.op.version == 0 {
			unversioned = append(unversioned, it)
		} else {
			others = append(others, it)
		}
	}

	// One encryption is normally enough to confirm the version.
	if !n.checked && len(unversioned) > 0 {
		n.encryptAndConfirm(ctx, q, unversioned[:1])
		unversioned = unversioned[1:]
	}
	// If that encryption has failed, each remaining item requests its own confirmation.
	if !n.checked && len(unversioned) > 0 {
		n.encryptAndConfirm(ctx, q, unversioned)
		unversioned = nil
	}

	// Specify the version explicitly, because these items may reach nodes that lag behind. If no quorum has
	// confirmed a version, n.confirmed is 0, and the items remain unversioned.
	for _, it := range unversioned {
		it.op.version = n.confirmed
	}
	q.runKeyOps(ctx, append(others, unversioned...))
}

// encryptAndConfirm encrypts the items individually and records the version used. If no quorum has confirmed that
// version, it adds a warning instead.
func (n *newestVersion) encryptAndConfirm(ctx context.Context, q *request, all items) {
	// An encryption that uses trackedCtx first tries to confirm the newest version with a quorum. wasStale reports
	// whether any encryption went ahead without that confirmation.
	trackedCtx, wasStale := custodian.WithStaleTracking(ctx)
	q.sendIndividually(trackedCtx, all)
	all.each(func(it *item) error { // skips the items that have failed
		n.checked = true
		if wasStale() {
			q.warn("version %d may not be the newest, because no quorum has confirmed it: "+
				"rewrap again before you raise min_decryption_version", it.op.version)
		} else {
			n.confirmed = it.op.version
		}
		return nil
	})
}
