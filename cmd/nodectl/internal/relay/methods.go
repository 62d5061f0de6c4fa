package relay

import (
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// call is a request that the agent is working on.
type call struct {
	request
	program agent.Program
	send    func(response) error
}

func (c *call) sendData(data []byte, err error) error {
	if err != nil {
		return err
	}
	return c.send(response{Data: data})
}

func (c *call) sendKey(key api.Key, err error) error {
	if err != nil {
		return err
	}
	return c.send(response{Key: &key})
}

// method is what both sides know of a method.
type method struct {
	handle func(*Server, context.Context, *call) error
	// anyKey: the field "key" of the request names no key to be used. Otherwise it must have the prefix.
	anyKey bool
	// repeatable: a relay may send it again if it got no answer.
	retryable bool
}

// methods has only what PKCS #11 needs, so that the socket gives a relay no further verbs.
var methods = map[string]method{
	methodKeys:         {handle: (*Server).keys, anyKey: true, retryable: true},
	methodCertificates: {handle: (*Server).certificates, anyKey: true, retryable: true},
	methodRandom:       {handle: (*Server).random, anyKey: true, retryable: true},
	methodKey:          {handle: (*Server).key, retryable: true},
	methodSign:         {handle: (*Server).sign, retryable: true},
	methodDecryptRSA:   {handle: (*Server).decryptRSA, retryable: true},
	methodDecrypt:      {handle: (*Server).decrypt, retryable: true},
	methodDerive:       {handle: (*Server).derive, retryable: true},
	methodCreate:       {handle: (*Server).create, anyKey: true},
	methodChain:        {handle: (*Server).chain, retryable: true},
	methodSetChain:     {handle: (*Server).setChain, retryable: true},
	methodLabel:        {handle: (*Server).label, retryable: true},
	methodDelete:       {handle: (*Server).delete},
	methodReport:       {handle: (*Server).report, anyKey: true},
}

func (s *Server) dispatch(ctx context.Context, c *call) error {
	m, known := methods[c.Method]
	if !known {
		return unsupported("the method %.40q", c.Method)
	}
	if !m.anyKey && !strings.HasPrefix(c.Key, s.Prefix) {
		return s.prefixError(api.CodeNotFound, c.Key)
	}
	return m.handle(s, ctx, c)
}

func (s *Server) prefixError(code api.Code, key string) error {
	return &api.Error{Code: code, Message: fmt.Sprintf("key %.140q is not under the agent's prefix %q", key, s.Prefix),
		Hint: "start the agent with another --prefix"}
}

// keys sends the keys that have both the prefix of the request and that of the agent.
func (s *Server) keys(ctx context.Context, c *call) error {
	prefix := c.Key
	if strings.HasPrefix(s.Prefix, prefix) {
		prefix = s.Prefix
	} else if !strings.HasPrefix(prefix, s.Prefix) {
		return nil
	}
	left := c.Count
	for key, err := range s.Custodian.Keys(agent.WithNarrowing(ctx, agent.Narrowing{Label: c.Label, Limit: c.Count}), prefix) {
		if err := c.sendKey(key, err); err != nil {
			return err
		}
		if left--; left == 0 && c.Label == "" { // with a label, the custodian may have sent others
			break
		}
	}
	return nil
}

func (s *Server) certificates(_ context.Context, c *call) error {
	for _, der := range s.Certificates() {
		if err := c.send(response{Data: der}); err != nil {
			return err
		}
	}
	return nil
}

func (s *Server) random(ctx context.Context, c *call) error {
	if c.Count < 1 || c.Count > api.MaxRandom {
		return &api.Error{Code: api.CodeBadRequest, Message: fmt.Sprintf("%d random bytes: want 1 to %d", c.Count, api.MaxRandom)}
	}
	return c.sendData(s.Custodian.Random(ctx, c.Count))
}

func (s *Server) key(ctx context.Context, c *call) error {
	return c.sendKey(s.Custodian.Key(ctx, c.Key))
}

func (s *Server) sign(ctx context.Context, c *call) error {
	options, err := c.Scheme.signerOpts()
	if err != nil {
		return err
	}
	return c.sendData(s.Custodian.Sign(ctx, c.Key, c.Data, options))
}

func (s *Server) decryptRSA(ctx context.Context, c *call) error {
	options, err := c.Scheme.decrypterOpts()
	if err != nil {
		return err
	}
	return c.sendData(s.Custodian.DecryptRSA(ctx, c.Key, c.Data, options))
}

func (s *Server) decrypt(ctx context.Context, c *call) error {
	return c.sendData(s.Custodian.Decrypt(ctx, c.Key, c.Data, c.Additional))
}

func (s *Server) derive(ctx context.Context, c *call) error {
	return c.sendData(s.Custodian.Derive(ctx, c.Key, c.Data))
}

func (s *Server) create(ctx context.Context, c *call) error {
	if c.Create == nil {
		return &api.Error{Code: api.CodeBadRequest, Message: "the relay's request does not say which key to make"}
	}
	if !strings.HasPrefix(c.Create.Name, s.Prefix) {
		return s.prefixError(api.CodeForbidden, c.Create.Name)
	}
	if !isPKCS11KeySpec(c.Create) {
		return &api.Error{Code: api.CodeUnsupported, Message: "a relay makes only the keys that PKCS #11 makes", Hint: "use nodectl key create"}
	}
	return c.sendKey(s.Custodian.CreateKey(ctx, *c.Create))
}

// isPKCS11KeySpec reports whether a request is for a pair of the token's families, and leaves the rest to the cluster's policy.
func isPKCS11KeySpec(spec *api.KeyCreateRequest) bool {
	family := keytype.ByName(spec.Type).Family
	pair := family == keytype.RSA || family == keytype.EC || family == "" // the cluster says what is wrong with an unknown type
	return pair && !spec.Legacy && spec.Copies == 0 && len(spec.Clients) == 0 && spec.RotateEverySeconds == 0
}

func (s *Server) report(_ context.Context, c *call) error {
	s.Report(c.program, fmt.Sprintf("%.140s", api.OneLine(c.Key)), api.OneLine(c.Text))
	return nil
}
