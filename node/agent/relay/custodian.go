package relay

// This file implements pkcs11.Custodian for a relay, the process that holds a program's PKCS #11 sessions. Calls are
// forwarded to the agent (nodectl agent), the process that is connected to the cluster. The agent begins each
// connection with a greeting that identifies the cluster.

import (
	"context"
	"crypto"
	"errors"
	"iter"
	"maps"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// Identity returns the cluster ID and the key name prefix from the agent's most recent greeting. It connects to the
// agent only if no greeting has been received yet.
func (c *Client) Identity(ctx context.Context) (cluster, prefix string, err error) {
	if c.lastGreeting() == nil {
		conn, err := c.connect(ctx, startupTimeoutFactor*c.config.ReconnectTimeout)
		if err != nil {
			return "", "", err
		}
		conn.Close()
	}
	g := c.lastGreeting()
	return g.Cluster, g.Prefix, nil
}

func (c *Client) lastGreeting() *greeting {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.greeting
}

// listID holds the parameters of a list request, and is the key of the list cache.
type listID struct {
	method, prefix, label string
	count                 int // the maximum number of keys, or 0 for all
}

// maxCachedLists is the number of cached lists that triggers an eviction. Only the results of narrow lookups, by label
// or for a single key, are evicted.
const maxCachedLists = 10_000

// list requests a list of keys or certificates. During an outage of the agent or the cluster it falls back to the
// cached result, because Apache exits if it cannot find its key during a reload. A stale list is safe: its contents
// are public, and the cluster still authorises each key operation.
func (c *Client) list(ctx context.Context, id listID) ([]response, error) {
	c.mu.Lock()
	cached, isCached := c.listCache[id]
	c.mu.Unlock()
	timeout := c.config.ReconnectTimeout
	if !isCached {
		// Wait longer, since there is no fallback and a program typically exits if its first query fails.
		timeout *= startupTimeoutFactor
	}

	responses, err := c.roundTrip(ctx,
		request{Method: id.method, Key: id.prefix, Label: id.label, Count: id.count}, timeout)
	if err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.listCache) >= maxCachedLists {
			maps.DeleteFunc(c.listCache, func(id listID, _ []response) bool { return id.label != "" || id.count == 1 })
		}
		c.listCache[id] = responses
	} else if isCached && isOutage(err) {
		return cached, nil
	}
	return responses, err
}

// isOutage reports whether err means that the agent or the cluster is temporarily unavailable.
func isOutage(err error) bool {
	var apiErr *api.Error
	return errors.As(err, &apiErr) &&
		(apiErr.Code == api.CodeUnavailable || apiErr.Code == api.CodeTimeout || apiErr.Code.Exit() == api.ExitRetry)
}

// Keys implements pkcs11.Custodian.
func (c *Client) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		// ctx may carry a filter, which a custodian is free to ignore because the caller checks each key again.
		// filter.After (start after this name) cannot be sent to the agent, so the list starts at the first key.
		// The limit must then be dropped too, or it could cut off the keys that the caller requested.
		filter := custodian.NarrowingOf(ctx)
		if filter.After != "" {
			filter.Limit = 0
		}
		id := listID{method: methodKeys, prefix: prefix, label: filter.Label, count: filter.Limit}
		responses, err := c.list(ctx, id)
		if err != nil {
			yield(api.Key{}, err)
		}
		for _, resp := range responses {
			if resp.Key != nil && !yield(*resp.Key, nil) {
				return
			}
		}
	}
}

// Certificates returns the agent's certificates, as DER.
func (c *Client) Certificates(ctx context.Context) (all [][]byte, err error) {
	responses, err := c.list(ctx, listID{method: methodCertificates})
	for _, resp := range responses {
		all = append(all, resp.Data)
	}
	return all, err
}

// Key implements pkcs11.Custodian.
func (c *Client) Key(ctx context.Context, name string) (api.Key, error) {
	return c.requestKey(ctx, request{Method: methodKey, Key: name})
}

// CreateKey implements pkcs11.Custodian. If the agent exits during the call, the outcome is unknown and the error
// has the code api.CodeTimeout.
func (c *Client) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodCreate, Create: &spec})
}

// requestChange sends a request that creates, modifies or deletes a key, and then invalidates the list cache.
func (c *Client) requestChange(ctx context.Context, r request) (api.Key, error) {
	defer func() { // even a failed request may have made the cached lists stale
		c.mu.Lock()
		defer c.mu.Unlock()
		clear(c.listCache)
	}()
	return c.requestKey(ctx, r)
}

// Sign implements pkcs11.Custodian.
func (c *Client) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	s, err := schemeOf(options)
	if err != nil {
		return nil, err
	}
	return c.requestData(ctx, request{Method: methodSign, Key: key, Data: digest, Scheme: s})
}

// DecryptRSA implements pkcs11.Custodian.
func (c *Client) DecryptRSA(
	ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts,
) ([]byte, error) {
	s, err := schemeOf(options)
	if err != nil {
		return nil, err
	}
	return c.requestData(ctx, request{Method: methodDecryptRSA, Key: key, Data: ciphertext, Scheme: s})
}

// Decrypt implements pkcs11.Custodian.
func (c *Client) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return c.requestData(ctx, request{Method: methodDecrypt, Key: key, Data: ciphertext, Additional: additional})
}

// Derive implements pkcs11.Custodian.
func (c *Client) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return c.requestData(ctx, request{Method: methodDerive, Key: key, Data: peer})
}

// Random implements pkcs11.Custodian.
func (c *Client) Random(ctx context.Context, n int) ([]byte, error) {
	return c.requestData(ctx, request{Method: methodRandom, Count: n})
}

// SeenVersions implements pkcs11.Custodian. The result stays empty, because a relay serves only one protocol.
func (c *Client) SeenVersions() *custodian.NewestVersions { return new(custodian.NewestVersions) }

// Report asks the agent to log a call that the relay itself rejected. It does not retry if the agent is unreachable.
func (c *Client) Report(ctx context.Context, key, text string) error {
	const noWait = 0
	_, err := c.roundTrip(ctx, request{Method: methodReport, Key: key, Text: truncate(text, maxReport)}, noWait)
	return err
}

// requestKey sends a request whose result is exactly one key.
func (c *Client) requestKey(ctx context.Context, r request) (api.Key, error) {
	responses, err := c.roundTrip(ctx, r, c.config.ReconnectTimeout)
	if err != nil {
		return api.Key{}, err
	}
	if len(responses) != 1 || responses[0].Key == nil {
		return api.Key{}, errors.New("relay: internal error: invalid response from the agent: expected exactly one key")
	}
	return *responses[0].Key, nil
}

// requestData sends a request and returns the concatenated data of its responses.
func (c *Client) requestData(ctx context.Context, r request) (data []byte, err error) {
	responses, err := c.roundTrip(ctx, r, c.config.ReconnectTimeout)
	for _, resp := range responses { // an empty plaintext produces no responses
		data = append(data, resp.Data...)
	}
	return data, err
}

// truncate shortens text to at most limit bytes and removes any invalid UTF-8.
func truncate(text string, limit int) string {
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}
