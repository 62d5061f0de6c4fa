package transit

// This file implements the shared handler, with which a node serves Vault's API to many clients. The node is the
// handler's [Host]: it maps each token to a client, and supplies a [Custodian] with that client's permissions.

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// MaxOpenBody is the maximum body size, in bytes, of an unauthenticated request such as a login.
const MaxOpenBody = 20 << 10

// Host authenticates the clients of a handler created by [NewShared]. Its methods are called concurrently, and must not
// consume the request body.
//
// Errors must be of type *[api.Error], and their text is sent to the client. The codes unauthenticated, forbidden and
// not_allowed result in status 403.
type Host interface {
	// Authenticate returns the identity for a non-empty token. It is called for each request that requires a token,
	// before the body is read.
	Authenticate(r *http.Request, token string) (Identity, error)

	// Login verifies a JSON Web Token (JWT) for the client named role, and returns a token for later requests. The
	// returned identity needs no Custodian. If the request specifies no role, role is the login's mount path in lower
	// case, with "/" replaced by "-". An AppRole login calls Authenticate with the secret ID instead of Login.
	Login(r *http.Request, role, jwt string) (token string, id Identity, err error)

	// Health returns the host's state. It must be cheap, because it is called for unauthenticated requests.
	Health() Health

	// Refused is called when a request is refused, except for errors that come from a custodian.
	Refused(r *http.Request, what Refusal)
}

// Identity describes an authenticated client and its token.
type Identity struct {
	Client    string    // the client's name
	Subject   string    // the JWT's subject, if the token came from a login
	Issued    time.Time // the start of the token's lifetime; zero if unknown
	Ends      time.Time // the token's expiry; zero if it never expires
	Prefixes  []string  // the permitted key name prefixes, which determine the mounts; "" matches every key
	Custodian Custodian // provides access to keys, and must have only this client's permissions
}

// Custodian provides access to keys for one client of a [Host].
type Custodian interface {
	custodian.Custodian

	// KeyToUse looks up a key like Key, but is authorised by the client's permission for verb instead of its permission
	// to list keys. It does not count as a key operation. The handler has no key cache, so it calls KeyToUse for every
	// signing request.
	//
	// The result must include the key's name, type, usage, labels, clients and newest version, and each version's
	// number, state and public key. If the requested version is enabled, the other versions may be omitted.
	KeyToUse(ctx context.Context, name string, verb api.Verb) (api.Key, error)
}

// Health is the state of a [Host]. By default, sys/health responds with status 200 if the host is Ready and not Sealed,
// and with 503 otherwise. With ?quorum=true, status 200 also requires Quorum.
type Health struct{ Sealed, Ready, Quorum bool }

// NewShared returns a handler for many clients, each with its own token and permissions. The handler serves the routes
// listed by [SharedRoutes]. It issues no tokens itself, and retains no state between requests.
func NewShared(host Host) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s := &server{host: host}
		resp, err := s.handleShared(w, r)
		if err != nil {
			resp = errorResponse(err)
			if summary, shouldReport := refusalOf(err).summarise(s.identity.Client); shouldReport {
				host.Refused(r, summary)
			}
		}
		resp.write(w)
	})
}

// Route describes an endpoint of a handler created by [NewShared].
type Route struct {
	Method string // GET, LIST, PUT or DELETE
	Path   string // the path, with variables in braces, such as /v1/{mount}/sign/{key}
	Open   bool   // the route requires no token
}

// SharedRoutes returns the routes of a handler created by [NewShared], including those that exist only to explain why
// an operation is not supported.
func SharedRoutes() []Route {
	var routes []Route
	const noToken, needsToken = true, false // the values of Route.Open
	add := func(prefix string, open bool, endpoints []endpoint) {
		for _, e := range endpoints {
			routes = append(routes, Route{Method: e.method, Path: prefix + e.path, Open: open})
		}
	}
	add("/v1/", noToken, nodeAnonymousEndpoints)
	add("/v1/", needsToken, nodeEndpoints)
	add("/v1/{mount}/", needsToken, slices.Concat(transitEndpoints, unsupportedEndpoints))
	return routes
}

const rootNamespace = "root/"

var errNoToken = refuse(http.StatusForbidden, "permission denied: missing client token: send it as X-Vault-Token").
	withReason(reasonToken)

// handleShared authenticates, routes and runs a request at a node. It stores the caller's identity in s, so s must not
// be reused.
func (s *server) handleShared(w http.ResponseWriter, r *http.Request) (*response, error) {
	q := newRequest(r)
	// The open endpoints ignore the token, because clients still send their old one when they log in again.
	if e, _ := q.findEndpoint(nodeAnonymousEndpoints, joinLoginMount(q.segments)); e != nil {
		q.caller.anonymous = true
		return s.run(w, q, e)
	}
	if err := s.authenticate(r, q.caller.presented); err != nil {
		q.delayRefusedRenewal() // throttles clients that retry a token renewal in a tight loop
		return nil, err
	}
	// In Vault, the namespace "root" means no namespace. It remains a prefix for a client that may have keys there.
	if q.caller.namespace == rootNamespace && !s.identity.mayUseKeysUnder(rootNamespace) {
		q.caller.namespace = ""
	}
	e, err := q.route(nodeEndpoints)
	if err != nil {
		return nil, err
	}
	operationName := q.matched[0] // the first path segment after the mount, such as "sign"
	s.lookupVerb = lookupVerbs[operationName]
	return s.run(w, q, e)
}

// authenticate has the host verify token, and sets s.identity and s.custodian.
func (s *server) authenticate(r *http.Request, token string) error {
	if token == "" {
		return errNoToken
	}
	id, err := s.host.Authenticate(r, token)
	if err != nil {
		return tokenRefusal(err)
	}
	if id.Custodian == nil {
		return refuse(http.StatusInternalServerError,
			"internal error: the authenticated token has no Identity.Custodian")
	}
	s.identity, s.custodian = id, id.Custodian
	return nil
}

// lookupVerbs lists the operations that look up a key without returning its description. It maps each to the verb
// (permission) that authorises the lookup at a node.
var lookupVerbs = map[string]api.Verb{
	"sign": api.VerbSign, "verify": api.VerbVerify, "hmac": api.VerbMAC,
	"encrypt": api.VerbEncrypt, "datakey": api.VerbEncrypt, "decrypt": api.VerbDecrypt, "rewrap": api.VerbDecrypt,
}

// fetchKey looks up NAME or NAME@VERSION. For the operations in [lookupVerbs], a node authorises the lookup with the
// operation's own verb, so that the client needs no permission to list keys.
func (s *server) fetchKey(ctx context.Context, name string) (api.Key, error) {
	if s.lookupVerb == "" {
		return s.custodian.Key(ctx, name)
	}
	return s.identity.Custodian.KeyToUse(ctx, name, s.lookupVerb)
}
