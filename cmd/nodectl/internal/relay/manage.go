package relay

// This file has both sides of the methods for a key's certificates, its labels and its deletion.

import (
	"context"
	"maps"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

var _ agent.Certifier = (*Client)(nil)

// Certificate implements agent.Certifier.
func (c *Client) Certificate(ctx context.Context, key string) (chain [][]byte, err error) {
	responses, err := c.roundTrip(ctx, request{Method: methodChain, Key: key}, c.config.ReconnectTimeout)
	for _, resp := range responses {
		chain = append(chain, resp.Data)
	}
	return chain, err
}

// SetCertificate implements agent.Certifier.
func (c *Client) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodSetChain, Key: key, Chain: chain})
}

// DeleteKey is that of an agent.Manager, for one version.
func (c *Client) DeleteKey(ctx context.Context, key string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodDelete, Key: key})
}

// LabelKey is that of an agent.Manager, for the labels of PKCS #11. The others stay as they are.
func (c *Client) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodLabel, Key: name, Labels: labels})
}

type manager interface {
	agent.Manager
	agent.Certifier
}

// lookupManagedKey returns the key of a call, if the token has keys of its type.
func (s *Server) lookupManagedKey(ctx context.Context, c *call) (manager, api.Key, error) {
	m, ok := s.Custodian.(manager)
	if !ok {
		return nil, api.Key{}, unsupported("the method %.40q", c.Method)
	}
	key, err := s.Custodian.Key(ctx, c.Key)
	if family := keytype.ByName(key.Type).Family; err == nil && family != keytype.RSA && family != keytype.EC && family != keytype.AES {
		err = &api.Error{Code: api.CodeUnsupported, Message: "a relay changes only the keys that PKCS #11 has", Hint: "use nodectl key"}
	}
	return m, key, err
}

func (s *Server) chain(ctx context.Context, c *call) error {
	certifier, ok := s.Custodian.(agent.Certifier)
	if !ok {
		return &api.Error{Code: api.CodeNotFound, Message: "the agent has no certificates of keys"}
	}
	chain, err := certifier.Certificate(ctx, c.Key)
	for i := 0; i < len(chain) && err == nil; i++ {
		err = c.send(response{Data: chain[i]})
	}
	return err
}

func (s *Server) setChain(ctx context.Context, c *call) error {
	m, _, err := s.lookupManagedKey(ctx, c)
	if err != nil {
		return err
	}
	return c.sendKey(m.SetCertificate(ctx, c.Key, c.Chain))
}

func (s *Server) delete(ctx context.Context, c *call) error {
	if s.DenyDelete {
		return &api.Error{Code: api.CodeNotAllowed, Message: "the agent runs with --pkcs11-keep-keys", Hint: "use nodectl key delete"}
	}
	m, _, err := s.lookupManagedKey(ctx, c)
	if err != nil {
		return err
	}
	return c.sendKey(m.DeleteKey(ctx, c.Key))
}

func (s *Server) label(ctx context.Context, c *call) error {
	m, key, err := s.lookupManagedKey(ctx, c)
	if err != nil {
		return err
	}
	labels := map[string]string{}
	maps.Copy(labels, key.Labels)
	for name, value := range c.Labels {
		if strings.HasPrefix(name, "pkcs11.") {
			labels[name] = value
		}
	}
	return c.sendKey(m.LabelKey(ctx, c.Key, labels))
}
