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
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/board"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/drill"
	"github.com/keycustodian/keycustodian/node/internal/escrows"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/orders"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// Maximums of the API server.
const (
	readHeaderTimeout = 10 * time.Second
	readTimeout       = 30 * time.Second
	idleTimeout       = 2 * time.Minute
	// requestTimeout limits one request, even one that makes a long key.
	requestTimeout = 2 * time.Minute
	maxHeaderBytes = 16 << 10
	// writeTimeout leaves time to send the answer after requestTimeout.
	writeTimeout = requestTimeout + readTimeout
	// shutdownTimeout is how long requests under way may take when the node stops.
	shutdownTimeout = 3 * time.Second
)

// Server answers the HTTP API, on the node's port and on its unix socket. It identifies callers
// and translates; other packages carry the requests out.
type Server struct {
	node      *local.Node
	lifecycle Lifecycle
	settings  Settings
	parts     Components

	// Set by Open, before the node is unsealed. The API answers before these parts can be built, so code that
	// runs for a sealed node must ask Sealed before it reads one of these fields.
	pins       *approval.PinnedOperators
	device     *device.Device
	keys       *keys.Keys
	ceremonies *ceremony.Manager
	audit      *audit.FileStore
	orders     *orders.Executor

	routes       map[string]endpoint // by pattern
	routesByName map[string]endpoint // by name
	plans        board.Board
	Metrics      *metrics
	closing      chan struct{} // closed when the node stops, so that no request waits any longer
	socket       *http.Server  // set by StartSocket, even without a path
	port         *http.Server  // nil: sealed

	prepared    atomic.Pointer[preparation] // nil until the local administrator names operators
	transferMu  sync.Mutex                  // held by transferLeadership
	fetchLimits sync.Map                    // a *fetchLimit for each fetcher's fingerprint
}

// Components are the parts that a node has even while it is sealed.
type Components struct {
	Members *members.Manager
	Drills  *drill.Manager
	Escrows *escrows.Tracker
	Backups *backup.Manager
	Survey  *survey.Collector
	Peers   *survey.Peers
	Fencer  *recovery.Fencer
	Sinks   *audit.Sinks     // nil: none
	Logins  *login.Manager   // nil: none
	Replica *hostlog.Replica // nil: the node has its own log
}

// Lifecycle is what only the node as a whole can do.
type Lifecycle interface {
	// InitCluster fills in Cluster, Member and Hosted. hostChecked says that all servers of a host can read the command.
	InitCluster(ctx context.Context, first fsm.Init, hostChecked bool) error
	Join(ctx context.Context, token *api.JoinToken) error
	Unseal(ctx context.Context, seal *hsm.Secret) error
	Reseal(ctx context.Context, present, next *hsm.Secret) error
	CheckSeal(copied *hsm.Secret) error
	SealCopyVerifiedAt() *time.Time // when somebody last showed a copy of the seal secret; nil: never
	Distrust() []error              // what is damaged in its records
	CertificateWarning() string
	SpaceErr() error // which large file is not written, and why
}

// Settings are what the API shows of the node's configuration.
type Settings struct {
	Dir    string // the data folder; empty in memory
	Socket string // the path of the socket for local administration; empty for none

	Digests map[string]string // see [api.NodeStatus.SettingDigests]
}

func New(n *local.Node, lifecycle Lifecycle, settings Settings, parts Components) *Server {
	s := &Server{node: n, lifecycle: lifecycle, settings: settings, parts: parts, routes: map[string]endpoint{}, closing: make(chan struct{})}
	s.Metrics = newMetrics(s)
	n.SetStatusReporter(local.StatusReporter{Report: s.statusReport, RefusedVersions: s.refusedVersions})
	s.routesByName = Endpoints()
	for _, route := range api.Routes() {
		if e, ok := s.routesByName[route.Name]; ok {
			e.route = route
			s.routes[route.Pattern()], s.routesByName[route.Name] = e, e
		}
	}
	return s
}

// Serve answers on a listener whose connections have done their TLS handshake.
func (s *Server) Serve(listener net.Listener) {
	s.registerPeerHandlers()
	s.port = s.newHTTPServer(s.identifyTLSCaller)
	s.port.ConnState = s.node.Server().ConnState
	s.node.Go(func(context.Context) { s.run(s.port, listener) })
}

func (s *Server) newHTTPServer(identify func(*http.Request, *fsm.View) Caller) *http.Server {
	protocols := &http.Protocols{}
	protocols.SetHTTP1(true)
	protocols.SetHTTP2(true)
	return &http.Server{
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { s.HandleRequest(w, r, identify) }),
		ReadHeaderTimeout: readHeaderTimeout, ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		MaxHeaderBytes: maxHeaderBytes, Protocols: protocols,
		ErrorLog:    slog.NewLogLogger(s.node.Logger().Handler(), slog.LevelDebug),
		BaseContext: func(net.Listener) context.Context { return s.node.Context() },
	}
}

func (s *Server) run(server *http.Server, listener net.Listener) {
	if err := server.Serve(listener); err != nil && !errors.Is(err, http.ErrServerClosed) && s.node.Context().Err() == nil {
		s.node.Logger().Error("the API has stopped answering", "address", listener.Addr().String(), "reason", err)
	}
}

// Close stops the API. Requests under way have shutdownTimeout to finish.
func (s *Server) Close() {
	close(s.closing)
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	for _, server := range []*http.Server{s.socket, s.port} {
		if server == nil {
			continue
		}
		if err := server.Shutdown(ctx); err != nil {
			server.Close()
		}
	}
}

// HandleRequest handles every request: it finds the route, identifies the caller, calls the endpoint,
// and writes the answer.
func (s *Server) HandleRequest(w http.ResponseWriter, req *http.Request, identify func(*http.Request, *fsm.View) Caller) {
	started := time.Now()
	ctx := newRequestContext(req.Context(), started.Add(requestTimeout))
	defer ctx.close()
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Cache-Control", "no-store")
	e, err := s.findEndpoint(req)
	if err != nil {
		s.writeError(w, err)
		return
	}
	r := &request{server: s, node: s.node, route: e.route, http: req, writer: w, identify: identify, view: s.node.View()}
	r.caller = identify(req, r.view)
	if row, ok := r.view.Cluster(); ok && r.caller.Role != api.Anyone {
		w.Header().Set(api.HeaderMembers, api.Cluster{Incarnation: row.Incarnation, Changes: row.Changes}.Version())
	}
	var reply any
	if err = r.authorise(ctx); err != nil {
		r.recordRefusal(ctx, err)
	} else if err = r.parseRequestID(); err == nil {
		var approvalCtx context.Context
		if approvalCtx, err = r.withApprovalOptions(ctx); err == nil {
			reply, err = e.serve(approvalCtx, w, r)
			err = r.wrapIfUnconfirmed(err)
		}
	}
	code := ""
	if err != nil {
		code = string(s.writeError(w, err))
	} else {
		s.writeResponse(w, r, reply)
	}
	s.Metrics.observeRequest(e.route.Name, code, time.Since(started))
}

// findEndpoint answers HEAD with the route for GET. Package http leaves out the body.
func (s *Server) findEndpoint(r *http.Request) (endpoint, error) {
	method := r.Method
	if method == http.MethodHead {
		method = http.MethodGet
	}
	if e, ok := s.routes[method+" "+r.URL.Path]; ok {
		return e, nil
	}
	for _, route := range api.Routes() {
		if route.Path == r.URL.Path {
			return endpoint{}, &api.Error{Code: api.CodeBadRequest, Message: r.URL.Path + " does not answer " + r.Method, Hint: "ask for " + route.Pattern()}
		}
	}
	return endpoint{}, &api.Error{Code: api.CodeNotFound, Cause: api.CauseUnknownRoute,
		Message: "there is no such route", Hint: "GET /openapi.json says which there are"}
}

// setNodeHeaders sets what every answer says about its node and its freshness.
func (s *Server) setNodeHeaders(w http.ResponseWriter, age float64) {
	if s.node.SealedErr() == nil && s.node.ID() != [16]byte{} {
		w.Header().Set(api.HeaderNode, s.node.ID().String())
	}
	w.Header().Set(api.HeaderStateAge, strconv.FormatFloat(age, 'f', -1, 64))
}

// stateAge is the age for the header: 0 for a linearizable answer and for no other, -1 if there
// never was a state.
func (s *Server) stateAge(fresh bool) float64 {
	if fresh {
		return 0
	}
	age, ok := s.node.ReplicationAge()
	if !ok {
		return -1
	}
	return float64(max(age.Milliseconds(), 1)) / 1000
}

// SetUnsealedComponents gives the API the parts that a node has once it is unsealed.
func (s *Server) SetUnsealedComponents(pins *approval.PinnedOperators, device *device.Device, keys *keys.Keys, ceremonies *ceremony.Manager, audit *audit.FileStore) {
	s.pins, s.device, s.keys, s.ceremonies, s.audit = pins, device, keys, ceremonies, audit
	s.orders = &orders.Executor{Node: s.node, Pins: pins, Device: device, Keys: keys, Ceremonies: ceremonies}
}
