// Package httpapi answers the HTTP API. It identifies the caller, reads the request, calls the
// package that carries it out, and writes the answer. It decides nothing else.
package httpapi

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/drill"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/orders"
)

// Maximums of the API server.
const (
	readHeaderTimeout = 10 * time.Second
	readTimeout       = 30 * time.Second
	idleTimeout       = 2 * time.Minute
	// requestTimeout limits one request, even one that makes a long key.
	requestTimeout = 2 * time.Minute
	maxHeader      = 16 << 10
	// writeTimeout leaves time to send the answer after requestTimeout.
	writeTimeout = requestTimeout + readTimeout
	// lastAnswers is how long requests under way may take when the node stops.
	lastAnswers = 3 * time.Second
)

// Server answers the HTTP API, on the node's port and on its unix socket. It identifies callers
// and translates; other packages carry the requests out.
type Server struct {
	node     *local.Node
	whole    Whole
	settings Settings

	// Set before the node is unsealed.
	Members    *members.Members
	Drills     *drill.Drills
	Backups    *backup.Backups
	Sinks      *audit.Sinks // nil: none
	pins       *approval.Pins
	device     *device.Device
	keys       *keys.Keys
	ceremonies *ceremony.Ceremonies
	audit      *audit.Files
	acts       *orders.Orders

	routes  map[string]endpoint
	Metrics *metrics
	counts  keyCounter
	closing chan struct{} // closed when the node stops, so that no request waits any longer
	socket  *http.Server  // nil: none
	port    *http.Server  // nil: sealed
}

// Whole is what only the node as a whole can do.
type Whole interface {
	Begin(ctx context.Context, name string, operators []fsm.Operator, approvals int) error
	Join(ctx context.Context, token *api.JoinToken) error
	Unseal(ctx context.Context, seal *hsm.Secret) error
	Reseal(ctx context.Context, present, next *hsm.Secret) error
	CheckSeal(copied *hsm.Secret) error
	SealCopied() *time.Time // when somebody last showed a copy of the seal secret; nil: never
	Distrust() []error      // what is damaged in its records
	CertificateTrouble() string
	WantsRoom() error // which large file is not written, and why
}

// Settings are what the API shows of the node's configuration.
type Settings struct {
	Dir    string // the data folder; empty in memory
	Socket string // the path of the socket for local administration; empty for none
}

func New(n *local.Node, all Whole, settings Settings) *Server {
	f := &Server{node: n, whole: all, settings: settings, routes: map[string]endpoint{}, closing: make(chan struct{})}
	f.Metrics = newMetrics(f)
	n.Describe, n.Refused = f.word, f.refusedHere
	serve := Endpoints()
	for _, route := range api.Routes() {
		if e, ok := serve[route.Name]; ok {
			e.route = route
			f.routes[route.Pattern()] = e
		}
	}
	return f
}

// Serve answers on a listener whose connections have done their TLS handshake.
func (f *Server) Serve(listener net.Listener) {
	f.listenToMembers()
	f.port = f.server(f.whoOnPort)
	f.port.ConnState = f.node.Server.ConnState
	f.node.Loops.Go(func() { f.run(f.port, listener) })
}

func (f *Server) server(who func(*http.Request, *fsm.View) Caller) *http.Server {
	protocols := &http.Protocols{}
	protocols.SetHTTP1(true)
	protocols.SetHTTP2(true)
	return &http.Server{
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { f.Answer(w, r, who) }),
		ReadHeaderTimeout: readHeaderTimeout, ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		MaxHeaderBytes: maxHeader, Protocols: protocols,
		ErrorLog:    slog.NewLogLogger(f.node.Logger.Handler(), slog.LevelDebug),
		BaseContext: func(net.Listener) context.Context { return f.node.Ctx },
	}
}

func (f *Server) run(server *http.Server, listener net.Listener) {
	if err := server.Serve(listener); err != nil && !errors.Is(err, http.ErrServerClosed) && f.node.Ctx.Err() == nil {
		f.node.Logger.Error("the API has stopped answering", "address", listener.Addr().String(), "reason", err)
	}
}

// Close stops the API. Requests under way have lastAnswers to finish.
func (f *Server) Close() {
	close(f.closing)
	ctx, cancel := context.WithTimeout(context.Background(), lastAnswers)
	defer cancel()
	for _, server := range []*http.Server{f.socket, f.port} {
		if server == nil {
			continue
		}
		if err := server.Shutdown(ctx); err != nil {
			server.Close()
		}
	}
}

// Answer handles every request: it finds the route, identifies the caller, calls the endpoint,
// and writes the answer.
func (f *Server) Answer(w http.ResponseWriter, r *http.Request, who func(*http.Request, *fsm.View) Caller) {
	started := time.Now()
	ctx := newRequestContext(r.Context(), started.Add(requestTimeout))
	defer ctx.close()
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Cache-Control", "no-store")
	e, err := f.find(r)
	if err != nil {
		f.fail(w, err)
		return
	}
	a := &request{server: f, node: f.node, route: e.route, http: r, writer: w, who: who, view: f.node.View()}
	a.caller = who(r, a.view)
	var reply any
	if err = a.admit(ctx); err != nil {
		a.noteRefusal(ctx, err)
	} else if err = a.requestID(); err == nil {
		var asking context.Context
		if asking, err = a.asking(ctx); err == nil {
			reply, err = e.serve(asking, w, a)
			err = a.confirmed(err)
		}
	}
	code := ""
	if err != nil {
		code = string(f.fail(w, err))
	} else {
		f.write(w, a, reply)
	}
	f.Metrics.answered(e.route.Name, code, time.Since(started))
}

func (f *Server) find(r *http.Request) (endpoint, error) {
	if e, ok := f.routes[r.Method+" "+r.URL.Path]; ok {
		return e, nil
	}
	for _, route := range api.Routes() {
		if route.Path == r.URL.Path {
			return endpoint{}, &api.Error{Code: api.CodeBadRequest, Message: r.URL.Path + " does not answer " + r.Method, Hint: "ask for " + route.Pattern()}
		}
	}
	return endpoint{}, &api.Error{Code: api.CodeNotFound, Message: "there is no such route", Hint: "GET /openapi.json says which there are"}
}

// heads sets what every answer says about its node and its freshness.
func (f *Server) heads(w http.ResponseWriter, age float64) {
	if f.node.Sealed() == nil && f.node.ID != [16]byte{} {
		w.Header().Set(api.HeaderNode, f.node.ID.String())
	}
	w.Header().Set(api.HeaderStateAge, strconv.FormatFloat(age, 'f', -1, 64))
}

// stateAge is the age for the header: 0 for a linearizable answer and for no other, -1 if there
// never was a state.
func (f *Server) stateAge(fresh bool) float64 {
	if fresh {
		return 0
	}
	age, ok := f.node.StateAge()
	if !ok {
		return -1
	}
	return float64(max(age.Milliseconds(), 1)) / 1000
}

// Open gives the API the parts that a node has once it is unsealed.
func (f *Server) Open(pins *approval.Pins, device *device.Device, keys *keys.Keys, ceremonies *ceremony.Ceremonies, audit *audit.Files) {
	f.pins, f.device, f.keys, f.ceremonies, f.audit = pins, device, keys, ceremonies, audit
	f.acts = &orders.Orders{Node: f.node, Pins: pins, Device: device, Keys: keys, Ceremonies: ceremonies}
}
