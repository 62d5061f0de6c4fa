package relay

// This file implements the client and server sides of the methods that manage a key's certificate chain, set its
// labels and delete it. The Client runs in a relay, the process that holds a program's PKCS #11 sessions. The Server
// runs in the agent, and executes each request on its custodian, which provides the cluster's keys.

import (
	"context"
	"fmt"
	"maps"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

var _ custodian.Certifier = (*Client)(nil)

// Certificate implements custodian.Certifier.
func (c *Client) Certificate(ctx context.Context, key string) (chain [][]byte, err error) {
	responses, err := c.roundTrip(ctx, request{Method: methodChain, Key: key}, c.config.ReconnectTimeout)
	for _, resp := range responses {
		chain = append(chain, resp.Data)
	}
	return chain, err
}

// SetCertificate implements custodian.Certifier.
func (c *Client) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodSetChain, Key: key, Chain: chain})
}

// DeleteKey is like the method of [custodian.Manager], for a single key version.
func (c *Client) DeleteKey(ctx context.Context, key string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodDelete, Key: key})
}

// LabelKey is like the method of [custodian.Manager], but sets only the labels whose names begin with "pkcs11.".
// The key's other labels are unchanged.
func (c *Client) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodLabel, Key: name, Labels: labels})
}

// manager combines the optional interfaces that a custodian must implement for a relay to modify its keys.
type manager interface {
	custodian.Manager
	custodian.Certifier
}

// lookupManagedKey returns the custodian as a manager, and the key that c refers to. It fails if the PKCS #11 token
// does not expose keys of that type.
func (s *Server) lookupManagedKey(ctx context.Context, c *call) (manager, api.Key, error) {
	m, ok := s.Custodian.(manager)
	if !ok {
		return nil, api.Key{}, unsupported("the method %.40q", c.Method)
	}
	key, err := s.Custodian.Key(ctx, c.Key)
	family := keytype.ByName(key.Type).Family
	isExposed := family == keytype.RSA || family == keytype.EC || family == keytype.AES
	if err == nil && !isExposed {
		err = &api.Error{Code: api.CodeUnsupported,
			Message: fmt.Sprintf("key %s has type %s, but the PKCS #11 relay can change only RSA, EC and AES keys",
				key.Name, key.Type),
			Hint: hints.For(cause.CannotChange)}
	}
	return m, key, err
}

// chain handles [Client.Certificate]. It sends one response for each certificate.
func (s *Server) chain(ctx context.Context, c *call) error {
	certifier, ok := s.Custodian.(custodian.Certifier)
	if !ok {
		return &api.Error{Code: api.CodeNotFound, Message: "this agent does not provide certificates for keys"}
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
		return &api.Error{Code: api.CodeNotAllowed,
			Message: "cannot delete keys through PKCS #11, because the agent runs with --pkcs11-keep-keys",
			Hint:    hints.For(cause.CannotDelete)}
	}
	m, _, err := s.lookupManagedKey(ctx, c)
	if err != nil {
		return err
	}
	return c.sendKey(m.DeleteKey(ctx, c.Key))
}

// label handles [Client.LabelKey]. The custodian's LabelKey replaces all labels, so label first merges the requested
// "pkcs11." labels into the existing ones. It ignores requested labels without that prefix.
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
