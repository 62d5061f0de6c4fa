package vault

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// MaxOpenBody is the most bytes that the body of a request may have if it needs no token, such as a login.
const MaxOpenBody = 20 << 10

// Host knows the clients of a handler from [NewShared]. Its methods are called concurrently, and must not consume the
// request's body. Their errors are of type *[api.Error], and the caller is shown their text. The codes unauthenticated,
// forbidden and not_allowed give status 403.
type Host interface {
	// Authenticate finds the client of a token that is not empty. It is called for each request that needs a token,
	// before the body is read.
	Authenticate(r *http.Request, token string) (Identity, error)
	// Login checks a JWT for the client called role, and returns a token. The identity needs no Custodian.
	// If the request has no role, that is the name of its mount, in lower case and with - for /.
	// An AppRole login calls Authenticate with the secret ID instead.
	Login(r *http.Request, role, jwt string) (token string, id Identity, err error)
	// Health is called for requests without a token, so it must be cheap.
	Health() Health
	// Refused is told of each refusal that does not come from a custodian.
	Refused(r *http.Request, what Refusal)
}

// Identity is the client that a token stands for.
type Identity struct {
	Client    string    // its name
	Subject   string    // of the JWT, if the token comes from a login
	Issued    time.Time // when the token got its lifetime; zero is unknown
	Ends      time.Time // of the token; zero is never
	Prefixes  []string  // of the keys that it may use, from which its mounts follow; the prefix "" is all keys
	Custodian Custodian // with the rights of this client alone
}

// Custodian has the keys of one client of a [Host]. For all of Transit it must also be an [agent.Marker],
// [agent.Certifier], [agent.Scheduler] and [agent.HMACer].
type Custodian interface {
	agent.Custodian
	// KeyToUse is Key, but the client's right to this verb serves in place of the right to list. It is no use of the
	// key. The handler caches nothing, and calls it for each signature. It reads the key's name, type, usage, labels,
	// clients and newest version, and the number, state and public key of each version. If the version that is asked
	// for is enabled, the others may be left out.
	KeyToUse(ctx context.Context, name string, verb api.Verb) (api.Key, error)
}

// Health is the state of a [Host]. sys/health answers 200 if it is Ready, and with ?quorum=true only if it also has a
// Quorum.
type Health struct{ Sealed, Ready, Quorum bool }

// NewShared returns a handler for many clients, each with its own token and rights. It serves only [SharedRoutes],
// makes no tokens, and keeps nothing from one request to the next.
func NewShared(host Host) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s := &server{host: host}
		resp, err := s.handleShared(w, r)
		if err != nil {
			resp = errorResponse(err)
			if summary, own := refusalOf(err).report(s.identity.Client); own {
				host.Refused(r, summary)
			}
		}
		resp.write(w)
	})
}

// Route is a route that [NewShared] serves.
type Route struct {
	Method string // GET, LIST, PUT or DELETE
	Path   string // with its variable segments in braces: /v1/{mount}/sign/{key}
	Open   bool   // it needs no token
}

// SharedRoutes returns all routes that [NewShared] serves, with those that only explain why they are refused.
func SharedRoutes() []Route {
	var routes []Route
	add := func(start string, open bool, endpoints []endpoint) {
		for _, e := range endpoints {
			routes = append(routes, Route{e.method, start + e.path, open})
		}
	}
	add("/v1/", true, nodeOpenEndpoints)
	add("/v1/", false, nodeEndpoints)
	add("/v1/{mount}/", false, slices.Concat(transitEndpoints, unsupportedEndpoints))
	return routes
}

var errNoToken = refuse(http.StatusForbidden, "permission denied: missing client token: send it as X-Vault-Token").
	withReason(reasonToken)

// handleShared answers the only request of this server.
func (s *server) handleShared(w http.ResponseWriter, r *http.Request) (*response, error) {
	q := newRequest(r)
	// The token is not looked at here, because clients log in again with their old one still set.
	if e, _ := q.findEndpoint(nodeOpenEndpoints, joinLoginMount(q.segments)); e != nil {
		q.caller.anonymous = true
		return s.run(w, q, e)
	}
	if err := s.authenticate(r, q.caller.presented); err != nil {
		q.delayRefusedRenewal()
		return nil, err
	}
	e, err := q.route(nodeEndpoints)
	if err != nil {
		return nil, err
	}
	s.lookupVerb = lookupVerbs[q.matched[0]]
	return s.run(w, q, e)
}

// authenticate gives the server the identity and the custodian of a token.
func (s *server) authenticate(r *http.Request, token string) error {
	if token == "" {
		return errNoToken
	}
	id, err := s.host.Authenticate(r, token)
	if err != nil {
		return tokenRefusal(err)
	}
	if id.Custodian == nil {
		return refuse(http.StatusInternalServerError, "the token has no custodian")
	}
	s.identity, s.custodian = id, id.Custodian
	return nil
}

// lookupVerbs has the operations that look a key up without showing it, and the right that is enough for that at a
// node.
var lookupVerbs = map[string]api.Verb{
	"sign": api.VerbSign, "verify": api.VerbVerify, "hmac": api.VerbMAC,
	"encrypt": api.VerbEncrypt, "datakey": api.VerbEncrypt, "decrypt": api.VerbDecrypt, "rewrap": api.VerbDecrypt,
}

// fetchKey looks up NAME or NAME@VERSION. At a node, it does so with the right that the request needs anyway.
func (s *server) fetchKey(ctx context.Context, name string) (api.Key, error) {
	if s.lookupVerb == "" {
		return s.custodian.Key(ctx, name)
	}
	return s.identity.Custodian.KeyToUse(ctx, name, s.lookupVerb)
}
