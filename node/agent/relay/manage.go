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
)

// Certificate implements pkcs11.Custodian.
func (c *Client) Certificate(ctx context.Context, key string) (chain [][]byte, err error) {
	responses, err := c.roundTrip(ctx, request{Method: methodChain, Key: key}, c.config.ReconnectTimeout)
	for _, resp := range responses {
		chain = append(chain, resp.Data)
	}
	return chain, err
}

// SetCertificate implements pkcs11.Custodian.
func (c *Client) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodSetChain, Key: key, Chain: chain})
}

// DeleteKey implements pkcs11.Custodian, for a single key version.
func (c *Client) DeleteKey(ctx context.Context, key string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodDelete, Key: key})
}

// LabelKey implements pkcs11.Custodian, but sets only the labels whose names begin with "pkcs11.".
// The key's other labels are unchanged.
func (c *Client) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return c.requestChange(ctx, request{Method: methodLabel, Key: name, Labels: labels})
}

// lookupManagedKey returns the key that c refers to. It fails if the PKCS #11 token does not expose keys
// of that type.
func (s *Server) lookupManagedKey(ctx context.Context, c *call) (api.Key, error) {
	key, err := s.Custodian.Key(ctx, c.Key)
	family := keytype.ByName(key.Type).Family
	isExposed := family == keytype.RSA || family == keytype.EC || family == keytype.AES
	if err == nil && !isExposed {
		err = &api.Error{Code: api.CodeUnsupported,
			Message: fmt.Sprintf("key %s has type %s, but the PKCS #11 relay can change only RSA, EC and AES keys",
				key.Name, key.Type),
			Hint: hints.For(cause.CannotChange)}
	}
	return key, err
}

// chain handles [Client.Certificate]. It sends one response for each certificate.
func (s *Server) chain(ctx context.Context, c *call) error {
	chain, err := s.Custodian.Certificate(ctx, c.Key)
	for i := 0; i < len(chain) && err == nil; i++ {
		err = c.send(response{Data: chain[i]})
	}
	return err
}

func (s *Server) setChain(ctx context.Context, c *call) error {
	if _, err := s.lookupManagedKey(ctx, c); err != nil {
		return err
	}
	return c.sendKey(s.Custodian.SetCertificate(ctx, c.Key, c.Chain))
}

func (s *Server) delete(ctx context.Context, c *call) error {
	if s.DenyDelete {
		return &api.Error{Code: api.CodeNotAllowed,
			Message: "cannot delete keys through PKCS #11, because the agent runs with --pkcs11-keep-keys",
			Hint:    hints.For(cause.CannotDelete)}
	}
	if _, err := s.lookupManagedKey(ctx, c); err != nil {
		return err
	}
	return c.sendKey(s.Custodian.DeleteKey(ctx, c.Key))
}

// label handles [Client.LabelKey]. The custodian's LabelKey replaces all labels, so label first merges the requested
// "pkcs11." labels into the existing ones. It ignores requested labels without that prefix.
func (s *Server) label(ctx context.Context, c *call) error {
	key, err := s.lookupManagedKey(ctx, c)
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
	return c.sendKey(s.Custodian.LabelKey(ctx, c.Key, labels))
}
