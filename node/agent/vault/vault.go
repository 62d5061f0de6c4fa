// Package vault serves a cluster's keys through the API of Vault's Transit engine. Programs that use it
// include SOPS, cosign, the auto-unseal of Vault and OpenBao, hvac, Ansible and Terraform. This package is
// for programs that serve this protocol themselves, instead of running nodectl agent. Its API is stable.
//
// The mount is the beginning of a key's name: /v1/db/encrypt/tables encrypts with the key
// db/tables. Nothing has to be mounted, and unmounting deletes no key. The only policy is the
// rights that the cluster gives to the custodian's caller. Tokens can be limited in time and in
// the number of their uses, and can be revoked.
//
// [New] serves one client, as the agent does. [NewShared] serves many, as a node does.
//
// Each operation has a table of its fields. A field is read, or accepted only with values that
// change nothing, or refused by its name. One that is in no table is named in a warning, and so
// is a wrong value that the request does not need.
// Encrypting with a key that does not exist never makes one.
package vault

import (
	"context"
	"log/slog"
	"net/http"
	"slices"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// MaxBody is the most bytes that the body of a request may have.
const MaxBody = 4 << 20

// Config says which keys are served, and who may use them.
type Config struct {
	// Custodian has the keys.
	Custodian agent.Custodian
	// Token, if not empty, is the permanent token. It, or one that was made by auth/token/create,
	// must come as X-Vault-Token with every request, except for the health and the status.
	// Without a token, any program that can connect may use the keys, so serve only a unix
	// socket that only its owner can open.
	Token string
	// State is a folder for the tokens that were made, and for the mounts. It is made when it is
	// first needed. Several handlers and processes may share it. If it is empty, both are kept
	// in memory.
	State string
	// Client names the custodian's caller. Handlers that share State accept each other's tokens
	// only if it is the same.
	Client string
	// Log, if not nil, gets the causes of answers with status 500, such as a full or damaged State.
	Log *slog.Logger
	// Refused, if not nil, is told of each refusal that does not come from the custodian.
	Refused func(*http.Request, Refusal)
}

// server answers with the rights of one client. An agent has one server, and a node a new one for each request.
type server struct {
	custodian agent.Custodian

	// Only at a node:
	host       Host
	identity   Identity
	lookupVerb api.Verb // the request's entry in lookupVerbs

	// Only in an agent:
	token    string
	client   string
	tokens   *store[tokens, token]
	mounts   *store[mounts, mount]
	keyCache *keyCache
	probe    probe
	refused  func(*http.Request, Refusal)
	failures failureLog
}

// New returns a handler for all paths below /v1/.
func New(config Config) http.Handler {
	return &server{
		custodian: config.Custodian, token: config.Token, client: config.Client, failures: failureLog{logger: config.Log},
		keyCache: &keyCache{}, refused: config.Refused,
		tokens: newStore[tokens](config.State, "vault-tokens.json", "delete it, which revokes all tokens but the permanent one"),
		mounts: newStore[mounts](config.State, "vault-mounts.json", "delete it, and mount again as docs/integration/agent-vault.md says"),
	}
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	resp, err := s.handle(w, r)
	if err != nil {
		resp = errorResponse(err)
		s.failures.add(refusalOf(err))
		if summary, own := refusalOf(err).report(""); own && s.refused != nil {
			s.refused(r, summary)
		}
	}
	resp.write(w)
}

func (s *server) handle(w http.ResponseWriter, r *http.Request) (*response, error) {
	q := newRequest(r)
	if err := s.admit(q); err != nil {
		q.delayRefusedRenewal()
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

// run reads the fields of a request that was admitted, and carries it out.
func (s *server) run(w http.ResponseWriter, q *request, e *endpoint) (*response, error) {
	r := q.http
	q.server = s
	if err := q.readFields(w, r, e.fields); err != nil {
		return nil, err
	}
	var ignored []string
	if e.fields != nil { // an operation without fields does not fail for a misspelt one
		ignored = slices.Clone(q.warnings)
	}
	resp, err := e.handler(s, r.Context(), q)
	if err != nil {
		return nil, withIgnoredFields(err, ignored)
	}
	resp.warnings = append(resp.warnings, q.warnings...)
	return resp, nil
}

// operation answers one kind of request.
type operation func(s *server, ctx context.Context, q *request) (*response, error)
