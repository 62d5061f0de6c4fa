package console

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"embed"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

//go:embed static
var static embed.FS

// contentTypes is used instead of the system's MIME tables, which may assign scripts the wrong type.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8",
	".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml",
}

// securityHeaders are sent with every response. They require Trusted Types but allow no Trusted Types policy, so the
// browser refuses to interpret a script's strings as markup.
var securityHeaders = map[string]string{
	"Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
	"Cache-Control":                "no-store",
	"Cross-Origin-Opener-Policy":   "same-origin",
	"Cross-Origin-Resource-Policy": "same-origin",
	"Referrer-Policy":              "no-referrer",
	"X-Content-Type-Options":       "nosniff",
}

const (
	// maxTabs is the maximum number of valid tokens, one for each tab. A further tab evicts the oldest token.
	maxTabs = 16
	// maxRequestSize is the maximum size of a request body, in bytes.
	maxRequestSize = 64 << 10
	// requestTimeout limits the duration of a request. It exceeds the six minutes that a node allows for an RSA key.
	requestTimeout = 7 * time.Minute
)

// guard authenticates requests to the console.
//
// The console's URL carries a secret ticket in its fragment, which browsers do not send to servers. Because the URL
// remains in the browser's history, a ticket is valid only once: the page exchanges it for a token, which it then
// sends in the Authorization header. A cookie would be unsafe, as it is also sent to every other port of this machine.
type guard struct {
	host       string            // the expected Host header, in which browsers omit port 80
	onExchange func(next string) // called with the next URL after a ticket is used

	mu     sync.Mutex
	ticket string
	tokens []string
}

func newGuard(listening string, onExchange func(next string)) *guard {
	return &guard{host: strings.TrimSuffix(listening, ":80"), onExchange: onExchange, ticket: rand.Text()}
}

func (g *guard) origin() string { return "http://" + g.host }

// address returns the URL that admits the next tab. Once the server is running, the caller must hold g.mu.
func (g *guard) address() string { return g.origin() + "/#secret=" + g.ticket }

// exchange returns a new token if ticket is the current ticket, which it then replaces.
func (g *guard) exchange(ticket string) (token string, ok bool) {
	g.mu.Lock()
	if !secretsEqual(ticket, g.ticket) {
		g.mu.Unlock()
		return "", false
	}
	g.ticket = rand.Text()
	token = rand.Text()
	g.tokens = append(g.tokens[max(0, len(g.tokens)+1-maxTabs):], token)
	next := g.address()
	g.mu.Unlock()
	g.onExchange(next) // called without the lock, because printing may block
	return token, true
}

func (g *guard) isValidToken(token string) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.ContainsFunc(g.tokens, func(known string) bool { return secretsEqual(token, known) })
}

func secretsEqual(given, secret string) bool {
	return subtle.ConstantTimeCompare([]byte(given), []byte(secret)) == 1
}

// An endpoint handles one kind of request from the page. Its result is sent as JSON.
type endpoint func(ctx context.Context, body io.Reader) (any, error)

// jsonEndpoint returns an endpoint that decodes a JSON request and passes it to handle. It rejects unknown fields
// and trailing data.
func jsonEndpoint[Request, Response any](handle func(context.Context, Request) (Response, error)) endpoint {
	return func(ctx context.Context, body io.Reader) (any, error) {
		var request Request
		decoder := json.NewDecoder(body)
		decoder.DisallowUnknownFields()
		err := decoder.Decode(&request)
		_, trailingErr := decoder.Token() // io.EOF if nothing follows the request
		if err == nil && trailingErr != io.EOF {
			err = errors.New("unexpected data after the JSON value")
		}
		if err != nil {
			return nil, cli.WithHint("reload the page", usage.Errorf("invalid request: %v", err))
		}
		return handle(ctx, request)
	}
}

// problem is an error as nodectl would print it.
type problem struct {
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
}

// errorResponse is the response body of an endpoint that failed.
type errorResponse struct {
	*problem
	Pending *api.Pending `json:"pending,omitempty"` // the ceremony that the request waits for
}

func newErrorResponse(err error, hint func(error) string) errorResponse {
	r := errorResponse{problem: newProblem(err, hint)}
	if apiErr := new(api.Error); errors.As(err, &apiErr) {
		r.Pending = apiErr.Pending
	}
	return r
}

// newProblem formats err for the page, with the advice that hint returns for it. It returns nil if err is nil.
func newProblem(err error, hint func(error) string) *problem {
	if err == nil {
		return nil
	}
	p := &problem{Message: api.OneLine(api.Plain(err.Error()))}
	// The default hint for a usage error refers to the command's help, which does not apply to a web form.
	// A hint that the error itself carries does apply.
	if !errors.As(err, new(*usage.Error)) || hints.Has(err) {
		p.Hint = api.OneLine(hint(err))
	}
	return p
}

// handler returns the console's HTTP handler. Static files need no token, because they contain nothing specific to
// the cluster or the caller. API requests must use POST, for which browsers always send the Origin header.
func (g *guard) handler(endpoints map[string]endpoint, hint func(error) string) http.Handler {
	const reopenHint = "open the latest address that nodectl console printed"
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, value := range securityHeaders {
			w.Header().Set(name, value)
		}
		name, isAPI := strings.CutPrefix(r.URL.Path, "/api/")
		secret, _ := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
		switch {
		case r.Host != g.host: // prevents DNS rebinding, in which a foreign name resolves to loopback
			reply(w, http.StatusMisdirectedRequest, problem{"the console must be accessed as " + g.host, reopenHint})
		case !isAPI:
			serveFile(w, r)
		case r.Method != http.MethodPost:
			w.Header().Set("Allow", http.MethodPost)
			reply(w, http.StatusMethodNotAllowed,
				problem{Message: "malformed request: this endpoint accepts only POST requests"})
		case r.Header.Get("Origin") != g.origin():
			reply(w, http.StatusForbidden, problem{"the request is not from the console's page", reopenHint})
		case name == "enter": // a new tab presents the ticket; every other request presents a token
			if token, ok := g.exchange(secret); ok {
				reply(w, http.StatusOK, map[string]string{"token": token})
				return
			}
			reply(w, http.StatusUnauthorized, problem{"this address was already used, or belongs to another console",
				reopenHint + ". If you have not used this address before, someone else may have: stop the console"})
		case !g.isValidToken(secret):
			reply(w, http.StatusUnauthorized, problem{"this tab has no access to the console", reopenHint})
		case endpoints[name] == nil:
			reply(w, http.StatusNotFound, problem{Message: "malformed request: the console has no such endpoint"})
		default:
			ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
			defer cancel()
			response, err := endpoints[name](ctx, http.MaxBytesReader(w, r.Body, maxRequestSize))
			// Do not forward the node's HTTP status: the page would take a 401 to mean that its token is invalid.
			if err != nil {
				reply(w, http.StatusUnprocessableEntity, newErrorResponse(err, hint))
				return
			}
			reply(w, http.StatusOK, response)
		}
	})
}

func reply(w http.ResponseWriter, status int, response any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	json.NewEncoder(w).Encode(response) // fails only if the browser has disconnected
}

func serveFile(w http.ResponseWriter, r *http.Request) {
	name := r.URL.Path
	if name == "/" {
		name = "/index.html"
	}
	content, err := static.ReadFile("static" + name)
	if err != nil || (r.Method != http.MethodGet && r.Method != http.MethodHead) {
		reply(w, http.StatusNotFound, problem{Message: "the console has no such file"})
		return
	}
	w.Header().Set("Content-Type", contentTypes[path.Ext(name)])
	w.Write(content)
}
