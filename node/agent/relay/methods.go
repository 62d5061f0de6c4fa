package relay

import (
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// call is a request that the agent is handling for a relay, the process that holds a program's PKCS #11 sessions.
type call struct {
	request
	program custodian.Program
	send    func(response) error
}

// sendData sends data to the relay, or returns err if it is not nil. Its parameters match the results of methods such
// as [custodian.Custodian.Sign], through which the agent uses the cluster's keys.
func (c *call) sendData(data []byte, err error) error {
	if err != nil {
		return err
	}
	return c.send(response{Data: data})
}

// sendKey is like sendData, but sends a key.
func (c *call) sendKey(key api.Key, err error) error {
	if err != nil {
		return err
	}
	return c.send(response{Key: &key})
}

// method describes a protocol method to both the server and the client.
type method struct {
	handle func(*Server, context.Context, *call) error
	// skipPrefixCheck exempts the method from the check that request.Key begins with the agent's prefix. It is set
	// if that field does not name a key to operate on.
	skipPrefixCheck bool
	// retryable means that a relay may resend the request if it received no response.
	retryable bool
}

// methods contains only the operations that PKCS #11 requires, so that the socket grants a relay no other permissions.
var methods = map[string]method{
	methodKeys:         {handle: (*Server).keys, skipPrefixCheck: true, retryable: true},
	methodCertificates: {handle: (*Server).certificates, skipPrefixCheck: true, retryable: true},
	methodRandom:       {handle: (*Server).random, skipPrefixCheck: true, retryable: true},
	methodKey:          {handle: (*Server).key, retryable: true},
	methodSign:         {handle: (*Server).sign, retryable: true},
	methodDecryptRSA:   {handle: (*Server).decryptRSA, retryable: true},
	methodDecrypt:      {handle: (*Server).decrypt, retryable: true},
	methodDerive:       {handle: (*Server).derive, retryable: true},
	methodCreate:       {handle: (*Server).create, skipPrefixCheck: true},
	methodChain:        {handle: (*Server).chain, retryable: true},
	methodSetChain:     {handle: (*Server).setChain, retryable: true},
	methodLabel:        {handle: (*Server).label, retryable: true},
	methodDelete:       {handle: (*Server).delete},
	methodReport:       {handle: (*Server).report, skipPrefixCheck: true},
}

// dispatch enforces the agent's key name prefix and calls the handler of the request's method.
func (s *Server) dispatch(ctx context.Context, c *call) error {
	m, known := methods[c.Method]
	if !known {
		return unsupported("the method %.40q", c.Method)
	}
	if !m.skipPrefixCheck && !strings.HasPrefix(c.Key, s.Prefix) {
		return s.prefixError(api.CodeNotFound, c.Key)
	}
	return m.handle(s, ctx, c)
}

func (s *Server) prefixError(code api.Code, key string) error {
	return &api.Error{Code: code, Message: fmt.Sprintf("key %.140q is not under the agent's prefix %q", key, s.Prefix),
		Hint: "start the agent with another --prefix"}
}

// keys sends the keys whose names match both the request's prefix, which is in c.Key, and the agent's prefix.
func (s *Server) keys(ctx context.Context, c *call) error {
	// Use the longer prefix. If neither prefix extends the other, no key matches both.
	prefix := c.Key
	if strings.HasPrefix(s.Prefix, prefix) {
		prefix = s.Prefix
	} else if !strings.HasPrefix(prefix, s.Prefix) {
		return nil
	}

	sent := 0
	ctx = custodian.WithNarrowing(ctx, custodian.Narrowing{Label: c.Label, Limit: c.Count})
	for key, err := range s.Custodian.Keys(ctx, prefix) {
		if err := c.sendKey(key, err); err != nil {
			return err
		}
		sent++
		// c.Count is the maximum number of matching keys, or 0 for no limit. The limit is enforced here only if there
		// is no label filter. The custodian may ignore that filter, and sent then also counts keys without the label.
		if sent == c.Count && c.Label == "" {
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
		return &api.Error{Code: api.CodeBadRequest,
			Message: fmt.Sprintf("the number of random bytes must be between 1 and %d, not %d", api.MaxRandom, c.Count)}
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
		return &api.Error{Code: api.CodeBadRequest, Message: "malformed relay request: no key to create is specified"}
	}
	if !strings.HasPrefix(c.Create.Name, s.Prefix) {
		return s.prefixError(api.CodeForbidden, c.Create.Name)
	}
	if !isPKCS11KeySpec(c.Create) {
		return &api.Error{Code: api.CodeUnsupported,
			Message: "the PKCS #11 relay cannot create a key of this type or with these options",
			Hint:    hints.For(cause.CannotCreate)}
	}
	return c.sendKey(s.Custodian.CreateKey(ctx, *c.Create))
}

// isPKCS11KeySpec reports whether spec requests an RSA or EC key pair and leaves the options that PKCS #11 cannot
// express to the cluster's policy. An unknown type is also accepted, so that the cluster can report the error.
func isPKCS11KeySpec(spec *api.KeyCreateRequest) bool {
	family := keytype.ByName(spec.Type).Family
	isAcceptedType := family == keytype.RSA || family == keytype.EC || family == ""
	hasDefaultPolicy := spec.KeyOptions == api.KeyOptions{} && len(spec.Clients) == 0
	hasDefaultOptions := hasDefaultPolicy && !spec.Legacy && spec.RotateEverySeconds == 0
	return isAcceptedType && hasDefaultOptions
}

// report passes on the relay's report of a PKCS #11 call that the relay itself rejected.
func (s *Server) report(_ context.Context, c *call) error {
	s.Report(c.program, fmt.Sprintf("%.140s", api.OneLine(c.Key)), api.OneLine(c.Text))
	return nil
}
