// Package embedded connects a node in the same process to the packages below node/custodian. It is for
// programs that embed a node and want to serve Vault's Transit API, PKCS #11, ssh-agent or Kubernetes KMS
// themselves. Its API is stable.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// The custodian that [FromNode] returns has the permissions of the embedding program. It can change
// and delete every key in the cluster, and use any key that is not restricted to other clients. Any
// program that can connect to a service backed by this custodian has the same permissions. To grant
// fewer, register a cluster client that is limited to certain key prefixes and verbs, and use
// [custodian.FromClient].
package embedded

import (
	"context"
	"crypto"
	"fmt"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/custodian/stale"
	"github.com/keycustodian/keycustodian/node/custodian/unusable"
)

// callTimeout limits the duration of a call, including one that generates a large key. The Transit port
// has the same limit. Time spent waiting for approvals does not count.
const callTimeout = 2 * time.Minute

// adapter implements [custodian.Custodian], the interface through which those services use keys, by calling a node
// directly. The interfaces below document its methods.
type adapter struct{ node *node.Node }

var (
	_ custodian.Custodian = adapter{}
	_ custodian.Marker    = adapter{}
	_ custodian.Certifier = adapter{}
	_ custodian.Scheduler = adapter{}
)

// FromNode returns a custodian that calls n directly, with the permissions of the program that embeds
// n. The custodian also implements [custodian.Marker], [custodian.Certifier] and [custodian.Scheduler]. It
// generates keys in the device of n. The caller remains responsible for closing n.
func FromNode(n *node.Node) custodian.Custodian { return adapter{n} }

// call runs do with callTimeout, and converts its error to the *api.Error that the HTTP API would
// return. If do fails and ctx is done, the returned error wraps ctx.Err() instead.
func call[T any](ctx context.Context, n *node.Node, do func(context.Context) (T, error)) (T, error) {
	bounded, cancel := approvalwait.WithTimeout(ctx, callTimeout)
	defer cancel()
	result, err := do(bounded)
	if err == nil {
		return result, nil
	}
	var none T
	if ctx.Err() != nil {
		return none, fmt.Errorf("agent/embedded: %w", ctx.Err())
	}
	return none, n.Explain(err)
}

// Keys lists the keys whose names begin with prefix. It also applies any filter that [custodian.WithNarrowing] has
// attached to ctx.
func (c adapter) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		filter := custodian.NarrowingOf(ctx)
		keys, err := call(ctx, c.node, func(ctx context.Context) (iter.Seq[api.Key], error) {
			return c.node.SelectKeys(ctx, api.KeyListQuery{Prefix: prefix, Label: filter.Label, After: filter.After})
		})
		if err != nil {
			yield(api.Key{}, err)
			return
		}
		for key := range keys {
			if !yield(key, nil) {
				return
			}
		}
	}
}

// Key describes a key. A node without a quorum responds from its local state, which may be stale. Key reports that
// with [stale.Mark], which sets a flag that the caller may have attached to ctx.
func (c adapter) Key(ctx context.Context, name string) (api.Key, error) {
	start := time.Now()
	key, err := call(ctx, c.node, func(ctx context.Context) (api.Key, error) { return c.node.ShowKey(ctx, name) })
	if err == nil && c.node.StateAge() > time.Since(start) {
		// No quorum confirmed the node's state during this call, so the key may be out of date.
		stale.Mark(ctx)
		// If name specifies a version that is not enabled, return a retryable error, because the version may have
		// been enabled since.
		return key, unusable.CheckStaleVersion(key, name)
	}
	return key, err
}

func (c adapter) Sign(ctx context.Context, ref string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) {
		if err := checkSize(digest, api.MaxMessage, nil /* additional */); err != nil {
			return nil, err
		}
		key, err := c.node.Key(ctx, ref)
		if err != nil {
			return nil, err
		}
		return key.SignContext(ctx, digest, options)
	})
}

func (c adapter) DecryptRSA(
	ctx context.Context, ref string, ciphertext []byte, options crypto.DecrypterOpts,
) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) {
		key, err := c.node.Key(ctx, ref)
		if err != nil {
			return nil, err
		}
		if isSymmetric := key.Public() == nil; isSymmetric {
			return nil, &api.Error{Code: api.CodeNotAllowed,
				Message: fmt.Sprintf("key %s is of type %s, not RSA", key.Name(), key.Type())}
		}
		decrypter, err := key.WithContext(ctx).Decrypter()
		if err != nil {
			return nil, err
		}
		return decrypter.Decrypt(nil /* rand */, ciphertext, options)
	})
}

func (c adapter) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	if stale.IsTracked(ctx) {
		// The caller needs to know whether a newer version of the key may exist. c.Key brings the node's state
		// up to date, or else sets the stale flag in ctx.
		if _, err := c.Key(ctx, key); err != nil {
			return api.EncryptResponse{}, err
		}
	}
	return call(ctx, c.node, func(ctx context.Context) (api.EncryptResponse, error) {
		if err := checkSize(plaintext, api.MaxMessage, additional); err != nil {
			return api.EncryptResponse{}, err
		}
		return c.node.Encrypt(ctx, key, plaintext, additional)
	})
}

func (c adapter) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) {
		if err := checkSize(ciphertext, api.MaxCiphertext, additional); err != nil {
			return nil, err
		}
		return c.node.Decrypt(ctx, key, ciphertext, additional)
	})
}

// HasCommandVersion reports whether the node's state has the given command version or a later one.
func (c adapter) HasCommandVersion(_ context.Context, version uint64) (bool, error) {
	return c.node.View().CommandVersion() >= version, nil
}

func (c adapter) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) {
		result, err := c.node.UseKey(ctx, c.node.Self(), node.KeyUse{Key: key, Verb: node.Derive, Input: peer})
		return result.Output, err
	})
}

func (c adapter) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) {
		if err := checkSize(message, api.MaxMessage, nil /* additional */); err != nil {
			return nil, err
		}
		// Without a hash, the key's type would select the algorithm, and an AES key would compute a CMAC.
		if hash == 0 {
			return nil, &api.Error{Code: api.CodeBadRequest, Message: "HMAC requires a hash, such as crypto.SHA256"}
		}
		result, err := c.node.UseKey(ctx, c.node.Self(),
			node.KeyUse{Key: key, Verb: node.MAC, Input: message, Hash: hash})
		return result.Output, err
	})
}

func (c adapter) Random(ctx context.Context, n int) ([]byte, error) {
	return call(ctx, c.node, func(ctx context.Context) ([]byte, error) { return c.node.Random(ctx, n) })
}

// checkSize rejects inputs that are too long for one call, with the same error code as the HTTP API.
// additional is the additional authenticated data of an encryption or decryption.
func checkSize(input []byte, limit int, additional []byte) error {
	if len(input) <= limit && len(additional) <= api.MaxMessage {
		return nil
	}
	return &api.Error{Code: api.CodeTooLarge,
		Message: fmt.Sprintf("the input is longer than %d bytes, or the additional data is longer than %d bytes",
			limit, api.MaxMessage),
		Hint: "to sign large data, sign a digest instead; to encrypt it, use a random data key locally " +
			"and have the cluster encrypt that key"}
}
