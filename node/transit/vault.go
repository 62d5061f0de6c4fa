// Package transit serves a cluster's keys through the API of Vault's Transit engine. Programs that use it include SOPS,
// cosign, the auto-unseal of Vault and OpenBao, hvac, Ansible and Terraform. Its API may change in any release.
//
// [New] returns a handler for a single client of the cluster, as used by the agent. [NewShared] returns a handler for
// many clients, as used by a node. Both access keys through a [custodian.Custodian], their connection to the cluster.
//
// Vault's mount path becomes the prefix of the key's name: /v1/db/encrypt/tables encrypts with the key db/tables.
// A path works without being mounted, and unmounting deletes no keys. Encryption never creates a missing key.
//
// Custom Vault policies are not supported. Access to keys depends on the permissions that the cluster grants to the
// client. The tokens issued by a handler from [New] can have a lifetime and a use limit, and can be revoked.
//
// A request that would need an unsupported feature is refused with an error that names the field. Unknown fields are
// ignored with a warning, as are invalid values in certain fields that cannot affect the result.
package transit

import (
	"context"
	"log/slog"
	"net/http"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// MaxBody is the maximum size of a request body in bytes. A larger request is refused with status 413.
const MaxBody = 4 << 20

// Config configures a handler created by [New].
type Config struct {
	// Custodian provides access to the keys.
	Custodian custodian.Custodian

	// Token is the permanent token. If it is set, requests must carry either this token or one that the handler has
	// issued, in X-Vault-Token or as a bearer token. The health and status endpoints are exempt.
	//
	// If Token is empty, any program that can connect may use the keys. In that case, listen only on a Unix socket
	// that nobody but its owner can open.
	Token string

	// State is the directory that stores issued tokens and mounts. It is created on demand, and may be shared by
	// several handlers and processes. If State is empty, tokens and mounts are stored in memory.
	State string

	// Client identifies the cluster client as which Custodian acts. Handlers that share State accept each other's
	// tokens only if they have the same Client.
	Client string

	// Log, if not nil, receives the causes of responses with status 500, such as a full disk or a damaged file in
	// State. Logging is rate-limited.
	Log *slog.Logger

	// Refused, if not nil, is called when the handler itself refuses a request, but not for errors from Custodian.
	Refused func(*http.Request, Refusal)
}

// server handles requests with the permissions of one client. An agent has one server for each handler, whereas a node
// creates one for each request.
type server struct {
	custodian custodian.Custodian

	// These fields are used only at a node.
	host       Host     // the node; nil in an agent
	identity   Identity // the authenticated client
	lookupVerb api.Verb // if set, a permission such as "sign" that lets this request look up a key without "list"

	// These fields are used only in an agent.
	permanentToken string // Config.Token
	client         string // Config.Client
	tokens         *store[tokens, token]
	mounts         *store[mounts, mount]
	keyCache       *keyCache
	seen           *custodian.NewestVersions // nil in a node, whose state only advances
	probe          probe                     // caches the cluster's health
	refused        func(*http.Request, Refusal)
	failures       failureLog
}

// New returns a handler that serves Vault's API below /v1/ with the permissions of config.Custodian.
func New(config Config) http.Handler {
	return &server{
		custodian: config.Custodian, permanentToken: config.Token, client: config.Client,
		failures: failureLog{logger: config.Log}, keyCache: &keyCache{}, refused: config.Refused,
		seen: config.Custodian.SeenVersions(),
		tokens: newStore[tokens](config.State, "vault-tokens.json",
			"delete the file, which revokes all tokens except the permanent one"),
		mounts: newStore[mounts](config.State, "vault-mounts.json",
			"delete the file and recreate the mounts (see docs/integration/agent-vault.md)"),
	}
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	resp, err := s.handle(w, r)
	if err != nil {
		resp = errorResponse(err)
		s.failures.add(refusalOf(err))
		const noClientName = "" // only a node distinguishes between clients
		if summary, shouldReport := refusalOf(err).summarise(noClientName); shouldReport && s.refused != nil {
			s.refused(r, summary)
		}
	}
	resp.write(w)
}

// handle authenticates, routes and runs a request to an agent. [server.handleShared] does the same at a node.
func (s *server) handle(w http.ResponseWriter, r *http.Request) (*response, error) {
	q := newRequest(r)
	if err := s.authenticateAtAgent(q); err != nil {
		q.delayRefusedRenewal() // OpenBao's client retries a failed token renewal in a tight loop
		return nil, err
	}
	e, err := q.route(agentEndpoints)
	if err != nil {
		return nil, err
	}
	if err := s.resolveMount(q); err != nil {
		return nil, err
	}
	return s.run(w, q, e)
}

// run decodes the fields of an admitted request and calls the endpoint's handler.
func (s *server) run(w http.ResponseWriter, q *request, e *endpoint) (*response, error) {
	r := q.http
	q.server = s
	if err := q.readFields(w, r, e.fields); err != nil {
		return nil, err
	}
	if err := q.checkEngine(); err != nil {
		return nil, err
	}
	// The warnings so far name the fields that were ignored. They are attached to an error, because a misspelt field
	// may be its cause, unless the operation has no fields.
	var fieldWarnings []string
	if e.fields != nil {
		fieldWarnings = slices.Clone(q.warnings)
	}
	resp, err := e.handler(s, r.Context(), q)
	if err != nil {
		return nil, q.withKVNote(withIgnoredFields(err, fieldWarnings))
	}
	resp.warnings = append(resp.warnings, q.warnings...)
	return resp, nil
}

// An operation handles the requests to one endpoint.
type operation func(s *server, ctx context.Context, q *request) (*response, error)
