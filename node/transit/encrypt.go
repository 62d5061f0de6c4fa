package transit

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// encrypt serves Vault's encrypt endpoint. Like the other handlers in this file, it processes a list of items: the
// elements of a batch, or the request itself. It prepares each item, runs all key operations together, and then sets
// each item's result. An item that fails skips the later steps.
func encrypt(s *server, ctx context.Context, q *request) (*response, error) {
	return s.processItems(ctx, q, nil, func(all items) {
		q.bindContexts(ctx, all)
		all.each(func(it *item) error {
			if !it.has("plaintext") {
				return invalid("missing plaintext to encrypt")
			}
			return q.prepareEncryption(it, it.data("plaintext"))
		})
		q.runKeyOps(ctx, all)
		q.finishEncryptions(ctx, all)
	})
}

// prepareEncryption prepares an item so that [request.runKeyOps] encrypts plaintext. It fails if the item requests a
// key version below the key's min_encryption_version; see [request.checkMinEncryption].
func (q *request) prepareEncryption(it *item, plaintext []byte) error {
	additional, err := it.additionalData()
	if err != nil {
		return err
	}
	it.op = keyOp{verb: api.VerbEncrypt, version: uint32(it.number("key_version"))}
	it.input = api.Item{Input: plaintext, Additional: additional}
	it.output = nil // during a rewrap, output still holds the decrypted plaintext
	return q.checkMinEncryption(it.op.version)
}

// finishEncryptions sets the results of the items that have been encrypted. A ciphertext is in Vault's format:
// "vault:vN:" followed by base64, where N is the key version.
func (q *request) finishEncryptions(ctx context.Context, all items) {
	q.repeatOutdatedEncryptions(ctx, all)
	q.repeatBoundRSAEncryptions(ctx, all)
	all.each(func(it *item) error {
		if it.bound {
			it.output = append([]byte(boundMarker), it.output...)
		}
		version := it.op.version
		q.server.seen.Record(q.keyName, version)
		it.result = map[string]any{"ciphertext": encode(version, it.output, base64.StdEncoding), "key_version": version}
		return nil
	})
}

// repeatOutdatedEncryptions encrypts items again if a lagging node chose an older version than the agent has seen.
// The first results remain if a repair has lost the newer version, or if no node with a quorum can be reached.
func (q *request) repeatOutdatedEncryptions(ctx context.Context, all items) {
	seen := q.server.seen.Get(q.keyName)
	outdated := slices.DeleteFunc(slices.Clone(all), func(it *item) bool {
		return it.failure != nil || it.number("key_version") != 0 || it.op.version >= seen
	})
	if len(outdated) == 0 {
		return
	}
	// A request for that version makes the client fail over to a node that has it. Its result must not be used: after
	// a host program's restore, a node deliberately chooses an older version, because the newer one will be lost.
	first := outdated[0].input
	_, err := q.server.custodian.Encrypt(ctx, custodian.Ref(q.keyName, seen), first.Input, first.Additional)
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		q.server.seen.Forget(q.keyName, seen)
		return
	}
	if errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
		return
	}
	for _, it := range outdated {
		it.op.version = 0
	}
	q.runKeyOps(ctx, outdated)
}

// decrypt serves Vault's decrypt endpoint.
func decrypt(s *server, ctx context.Context, q *request) (*response, error) {
	failedItemFields := map[string]any{"plaintext": ""}
	return s.processItems(ctx, q, failedItemFields, func(all items) {
		all.each(prepareDecryption)
		q.runKeyOps(ctx, all)
		all.each(func(it *item) error {
			it.result = map[string]any{"plaintext": encoded{content: it.output, encoding: base64.StdEncoding}}
			return nil
		})
	})
}

// prepareDecryption prepares an item so that [request.runKeyOps] decrypts its ciphertext.
func prepareDecryption(it *item) error {
	text := it.text("ciphertext")
	if text == "" {
		return invalid("missing ciphertext to decrypt")
	}
	version, ciphertext, err := decode("ciphertext", text, base64.StdEncoding)
	if err != nil {
		return err
	}
	ciphertext, it.bound = bytes.CutPrefix(ciphertext, []byte(boundMarker))
	if it.bound && !it.hasContext() {
		return invalid("missing context: the ciphertext decrypts only with the context with which it was encrypted")
	}
	additional, err := it.additionalData()
	it.op = keyOp{verb: api.VerbDecrypt, version: version}
	it.input = api.Item{Input: ciphertext, Additional: additional}
	return err
}

// dataKey generates a random data key and returns it encrypted. The path datakey/plaintext also returns the plaintext.
func dataKey(s *server, ctx context.Context, q *request) (*response, error) {
	bits := q.fields.number("bits")
	if bits != 128 && bits != 256 && bits != 512 {
		return nil, invalid("bits: invalid bit length: must be 128, 256 or 512")
	}
	plaintext := make([]byte, bits/8)
	rand.Read(plaintext)
	return s.processItems(ctx, q, nil, func(all items) {
		q.bindContexts(ctx, all)
		all.each(func(it *item) error { return q.prepareEncryption(it, plaintext) })
		q.runKeyOps(ctx, all)
		q.finishEncryptions(ctx, all)
		single := all[0] // this endpoint accepts no batch
		if single.failure == nil && q.pathValue("{kind}") == "plaintext" {
			single.result["plaintext"] = base64.StdEncoding.EncodeToString(plaintext)
		}
	})
}
