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
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

//go:embed static
var static embed.FS

// contentTypes are set here, because the tables of a machine may give scripts another type.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml",
}

// securityHeaders go with every answer. With Trusted Types and no policy, a browser refuses to read any
// string as markup.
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
	// maxTabs is how many tabs are let in at a time. One more takes the place of the oldest.
	maxTabs = 16
	// maxRequestSize is the longest body of a request, in bytes.
	maxRequestSize = 64 << 10
	// requestTimeout limits a request. A node answers within two minutes.
	requestTimeout = 3 * time.Minute
)

// guard decides who may use the console.
//
// The address has a ticket in its fragment, which browsers send to no server. It stays in their
// history, so it works once: the page exchanges it for a token, and sends that in a header. A
// cookie would also go to every other port of this machine.
type guard struct {
	host       string            // as browsers write it in the Host header
	onExchange func(next string) // is told the next address when a ticket was used

	mu     sync.Mutex
	ticket string
	tokens []string
}

func newGuard(listening string, onExchange func(next string)) *guard {
	return &guard{host: strings.TrimSuffix(listening, ":80"), onExchange: onExchange, ticket: rand.Text()}
}

func (g *guard) origin() string { return "http://" + g.host }

// address returns the address that lets the next tab in. The caller holds mu, or nothing is served yet.
func (g *guard) address() string { return g.origin() + "/#secret=" + g.ticket }

// exchange gives a token for the ticket, once.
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
	g.onExchange(next) // it prints, which may block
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

// endpoint answers one kind of request of the page.
type endpoint func(ctx context.Context, body io.Reader) (any, error)

// jsonEndpoint makes an endpoint of a function whose request is JSON.
func jsonEndpoint[Request, Answer any](handle func(context.Context, Request) (Answer, error)) endpoint {
	return func(ctx context.Context, body io.Reader) (any, error) {
		var request Request
		decoder := json.NewDecoder(body)
		decoder.DisallowUnknownFields()
		err := decoder.Decode(&request)
		if _, end := decoder.Token(); err == nil && end != io.EOF {
			err = errors.New("more follows its end")
		}
		if err != nil {
			return nil, cli.WithHint("load the page again", cli.UsageErrorf("the request cannot be read: %v", err))
		}
		return handle(ctx, request)
	}
}

// problem is an error as nodectl would print it.
type problem struct {
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
}

// errorResponse is the error of an endpoint.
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

func newProblem(err error, hint func(error) string) *problem {
	if err == nil {
		return nil
	}
	p := &problem{Message: api.OneLine(api.Plain(err.Error()))}
	// a command's help says nothing about a form
	if !errors.As(err, new(*cli.UsageError)) || errors.As(err, new(*hints.Error)) {
		p.Hint = api.OneLine(hint(err))
	}
	return p
}

// handler serves the page's files to everybody: they are the same in every build. All else is a
// POST, with which browsers always name the origin.
func (g *guard) handler(endpoints map[string]endpoint, hint func(error) string) http.Handler {
	const reopenHint = "open the address that nodectl console has printed last"
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, value := range securityHeaders {
			w.Header().Set(name, value)
		}
		name, isAPI := strings.CutPrefix(r.URL.Path, "/api/")
		secret, _ := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
		switch {
		case r.Host != g.host: // a foreign name that resolves to loopback
			reply(w, http.StatusMisdirectedRequest, problem{"the console answers only as " + g.host, reopenHint})
		case !isAPI:
			serveFile(w, r)
		case r.Method != http.MethodPost:
			w.Header().Set("Allow", http.MethodPost)
			reply(w, http.StatusMethodNotAllowed, problem{Message: "only POST is answered here"})
		case r.Header.Get("Origin") != g.origin():
			reply(w, http.StatusForbidden, problem{"the request is not from the console's page", reopenHint})
		case name == "enter":
			if token, ok := g.exchange(secret); ok {
				reply(w, http.StatusOK, map[string]string{"token": token})
				return
			}
			reply(w, http.StatusUnauthorized,
				problem{"this address was used already, or is of another console", reopenHint + "; if you have not used this one, end the console"})
		case !g.isValidToken(secret):
			reply(w, http.StatusUnauthorized, problem{"this tab has no access to the console", reopenHint})
		case endpoints[name] == nil:
			reply(w, http.StatusNotFound, problem{Message: "the console has no such endpoint"})
		default:
			ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
			defer cancel()
			response, err := endpoints[name](ctx, http.MaxBytesReader(w, r.Body, maxRequestSize))
			if err != nil { // never with the node's status: 401 would mean that the tab has no access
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
	json.NewEncoder(w).Encode(response) // fails only if the browser has gone
}

func serveFile(w http.ResponseWriter, r *http.Request) {
	name := r.URL.Path
	if name == "/" {
		name = "/index.html"
	}
	content, err := static.ReadFile("static" + name)
	if err != nil || r.Method != http.MethodGet && r.Method != http.MethodHead {
		reply(w, http.StatusNotFound, problem{Message: "the console has no such file"})
		return
	}
	w.Header().Set("Content-Type", contentTypes[path.Ext(name)])
	w.Write(content)
}
