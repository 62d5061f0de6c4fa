package relay

import (
	"context"
	"crypto"
	"errors"
	"iter"
	"maps"
	"strings"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

var _ agent.Custodian = (*Client)(nil)

// Identity returns the cluster's ID and the agent's prefix, as the agent last gave them.
func (c *Client) Identity(ctx context.Context) (cluster, prefix string, err error) {
	if c.lastGreeting() == nil {
		conn, err := c.connect(ctx, startPatience*c.config.ReconnectTimeout)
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

// listID names the request for a list.
type listID struct {
	method, prefix, label string
	count                 int
}

// maxKept is how many lists a relay keeps. At that number it forgets those for one key or label.
const maxKept = 10_000

// list asks for a list. While the agent or the cluster is away it returns the last one, because Apache ends if
// it does not find its key at a reload. A list is public, and each use of a key is still up to the cluster.
func (c *Client) list(ctx context.Context, id listID) ([]answer, error) {
	c.mu.Lock()
	kept, known := c.kept[id]
	c.mu.Unlock()
	patience := c.config.ReconnectTimeout
	if !known {
		patience *= startPatience
	}
	answers, err := c.ask(ctx, request{Method: id.method, Key: id.prefix, Label: id.label, Count: id.count}, patience)
	if err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.kept) >= maxKept {
			maps.DeleteFunc(c.kept, func(id listID, _ []answer) bool { return id.label != "" || id.count == 1 })
		}
		c.kept[id] = answers
	} else if known && isOutage(err) {
		return kept, nil
	}
	return answers, err
}

func isOutage(err error) bool {
	var said *api.Error
	return errors.As(err, &said) && (said.Code == api.CodeUnavailable || said.Code == api.CodeTimeout || said.Code.Exit() == api.ExitRetry)
}

// Keys implements agent.Custodian.
func (c *Client) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		n := agent.NarrowingOf(ctx)
		if n.After != "" {
			n.Limit = 0 // it counts from there
		}
		answers, err := c.list(ctx, listID{methodKeys, prefix, n.Label, n.Limit})
		if err != nil {
			yield(api.Key{}, err)
		}
		for _, a := range answers {
			if a.Key != nil && !yield(*a.Key, nil) {
				return
			}
		}
	}
}

// Certificates returns the agent's certificates, as DER.
func (c *Client) Certificates(ctx context.Context) (all [][]byte, err error) {
	answers, err := c.list(ctx, listID{method: methodCertificates})
	for _, a := range answers {
		all = append(all, a.Data)
	}
	return all, err
}

// Key implements agent.Custodian.
func (c *Client) Key(ctx context.Context, name string) (api.Key, error) {
	return c.askKey(ctx, request{Method: methodKey, Key: name})
}

// CreateKey implements agent.Custodian. If the agent ends meanwhile, the error has the code api.CodeTimeout.
func (c *Client) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return c.change(ctx, request{Method: methodCreate, Create: &spec})
}

func (c *Client) change(ctx context.Context, r request) (api.Key, error) {
	defer func() { // a kept list would deny the change
		c.mu.Lock()
		defer c.mu.Unlock()
		clear(c.kept)
	}()
	return c.askKey(ctx, r)
}

// RotateKey is refused: PKCS #11 has no such function.
func (c *Client) RotateKey(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeUnsupported, Message: "a relay does not rotate keys"}
}

// Encrypt is refused: the token does not encrypt.
func (c *Client) Encrypt(context.Context, string, []byte, []byte) (api.EncryptResponse, error) {
	return api.EncryptResponse{}, &api.Error{Code: api.CodeUnsupported, Message: "a relay does not encrypt"}
}

// Sign implements agent.Custodian.
func (c *Client) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	s, err := schemeOf(options)
	if err != nil {
		return nil, err
	}
	return c.askData(ctx, request{Method: methodSign, Key: key, Data: digest, Scheme: s})
}

// DecryptRSA implements agent.Custodian.
func (c *Client) DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	s, err := schemeOf(options)
	if err != nil {
		return nil, err
	}
	return c.askData(ctx, request{Method: methodDecryptRSA, Key: key, Data: ciphertext, Scheme: s})
}

// Decrypt implements agent.Custodian.
func (c *Client) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return c.askData(ctx, request{Method: methodDecrypt, Key: key, Data: ciphertext, Additional: additional})
}

// Derive implements agent.Custodian.
func (c *Client) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return c.askData(ctx, request{Method: methodDerive, Key: key, Data: peer})
}

// Random implements agent.Custodian.
func (c *Client) Random(ctx context.Context, n int) ([]byte, error) {
	return c.askData(ctx, request{Method: methodRandom, Count: n})
}

// Report passes a refusal of the relay itself on to the agent's log. It does not wait for an agent that is away.
func (c *Client) Report(ctx context.Context, key, text string) error {
	_, err := c.ask(ctx, request{Method: methodReport, Key: key, Text: shorten(text, maxReport)}, 0)
	return err
}

func (c *Client) askKey(ctx context.Context, r request) (api.Key, error) {
	answers, err := c.ask(ctx, r, c.config.ReconnectTimeout)
	if err != nil {
		return api.Key{}, err
	}
	if len(answers) != 1 || answers[0].Key == nil {
		return api.Key{}, errors.New("relay: the agent's answer is not one key")
	}
	return *answers[0].Key, nil
}

func (c *Client) askData(ctx context.Context, r request) (data []byte, err error) {
	answers, err := c.ask(ctx, r, c.config.ReconnectTimeout)
	for _, a := range answers { // none for an empty plaintext
		data = append(data, a.Data...)
	}
	return data, err
}

// shorten returns valid UTF-8 of at most so many bytes.
func shorten(text string, limit int) string {
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}
