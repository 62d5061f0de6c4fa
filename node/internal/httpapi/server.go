// Package httpapi serves a node's HTTP API, whose routes and JSON types are defined in package api. It identifies
// the caller, decodes the request, calls the package that implements the operation, and encodes the response.
// It also assembles the node's status, warnings and metrics.
//
// Start with [Server.HandleRequest], through which every HTTP request passes, and [Endpoints], which maps routes to
// handlers. [Direct] calls the same handlers without HTTP.
//
// A request is authorised for its route before its body is read. The unix socket is served even while the node is
// sealed, that is, before it has the seal secret that decrypts its files. A handler that can run in that state must
// check [local.Node.SealedErr] before it uses a component from [Server.SetUnsealedComponents].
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
	"github.com/keycustodian/keycustodian/node/internal/selfcheck"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// Timeouts and limits of the HTTP servers.
const (
	readHeaderTimeout = 10 * time.Second
	readTimeout       = 30 * time.Second
	idleTimeout       = 2 * time.Minute
	// requestTimeout limits the handling of a request.
	requestTimeout = 2 * time.Minute
	// rsaRequestTimeout replaces requestTimeout for a request that generates an RSA key. It allows a device five
	// minutes to find the primes of RSA-4096, and leaves a minute to prove, commit and copy the key.
	rsaRequestTimeout = 6 * time.Minute
	maxHeaderBytes    = 16 << 10
	// writeTimeout leaves time to send the response after requestTimeout.
	writeTimeout = requestTimeout + readTimeout
	// shutdownTimeout is how long in-flight requests may continue when the node stops.
	shutdownTimeout = 3 * time.Second
)

// Server serves the HTTP API on the node's port and on its unix socket.
type Server struct {
	node      *local.Node
	lifecycle Lifecycle
	settings  Settings
	parts     Components

	// SetUnsealedComponents sets these fields while the node is being unsealed. The API is already serving by then,
	// so code that can run on a sealed node must check node.SealedErr before it reads them.
	pins       *approval.PinnedOperators // the operator sets that this node has verified; unrelated to device PINs
	device     *device.Device
	keys       *keys.Keys
	ceremonies *ceremony.Manager
	audit      *audit.FileStore
	survivor   *recovery.Survivor
	orders     *orders.Executor // executes the operators' signed device commands, such as a wipe

	routes       map[string]endpoint // keyed by "METHOD /path"
	routesByName map[string]endpoint
	plans        board.Board // signed lists of steps that operators have posted for others to approve
	Metrics      *metrics
	closing      chan struct{} // closed by Close, to wake up requests that are waiting
	socket       *http.Server  // set by StartSocket, even if no socket path is configured
	port         *http.Server  // set by Serve; nil while the node is sealed

	prepared    atomic.Pointer[preparation] // the cluster that this node may create or join; set by prepareNode
	transferMu  sync.Mutex                  // held during a leadership transfer
	largeBodyMu sync.Mutex                  // held while a body above api.MaxBody may be read and decoded
	fetchLimits sync.Map                    // maps a backup fetcher's fingerprint to its *fetchLimit
}

// Components are the parts that a node has even while it is sealed.
type Components struct {
	Members *members.Manager
	Drills  *drill.Manager
	Escrows *escrows.Tracker
	Backups *backup.Manager
	Survey  *survey.Collector  // collects the facts that show whether the keys could be recovered after a loss
	Peers   *survey.Peers      // exchanges settings and the progress of plans with the other members
	Checker *selfcheck.Checker // checks whether the members would work after a restart
	Fencer  *recovery.Fencer   // makes the members that a recovery has declared lost refuse work
	Sinks   *audit.Sinks       // nil if the node has no audit sinks
	Logins  *login.Manager     // nil if the node does not accept logins
	Replica *hostlog.Replica   // nil unless the node uses a host program's log
}

// Lifecycle provides the operations that involve the whole node. Package node implements it.
type Lifecycle interface {
	// InitCluster creates a cluster, after filling in the Cluster, Member and Hosted fields of first, the
	// cluster's first command.
	InitCluster(ctx context.Context, first fsm.Init) error
	Join(ctx context.Context, token *api.JoinToken) error
	Unseal(ctx context.Context, seal *hsm.Secret) error
	// Installer returns the component that installs a restored state. The node must be unsealed.
	Installer() *recovery.Installer
	// SwitchToRestore calls [recovery.Installer.Switch], while the node can neither enter a cluster nor close.
	SwitchToRestore(ctx context.Context, request recovery.RestoreRequest) (api.RestoreProgress, error)
	// Reseal replaces the seal secret present with next, and re-encrypts the node's files.
	Reseal(ctx context.Context, present, next *hsm.Secret) error
	// PrepareReseal lets the node start with either secret until Reseal is called.
	PrepareReseal(ctx context.Context, present, next *hsm.Secret) error
	// CheckSeal verifies a copy of the seal secret and records that the copy exists.
	CheckSeal(copied *hsm.Secret) error
	// SealCopyVerifiedAt returns when a copy of the seal secret was last verified, or nil if none has been.
	SealCopyVerifiedAt() *time.Time
	// Distrust returns errors for the node's own records that are damaged or contradict the log.
	Distrust() []error
	// CertificateWarning describes a problem with the API's certificate, or returns "".
	CertificateWarning() string
	// CanBeSwapped reports whether the kernel may write the node's keys to swap.
	CanBeSwapped() bool
	// SpaceErr returns an error if a large file, such as a snapshot, cannot be written.
	SpaceErr() error
	// PersistUsedVersion ensures that a version of the key ref is available before the host program's log opens.
	PersistUsedVersion(ref string, version uint64) error
}

// Settings holds the parts of the node's configuration that the API uses or reports.
type Settings struct {
	Dir    string // the data directory; empty for an in-memory node
	Socket string // the path of the socket for local administration, if any

	Digests map[string]string // see [api.NodeStatus.SettingDigests]
}

// New returns a server for n and registers it as the source of n's status reports. The server accepts no requests
// until [Server.StartSocket] or [Server.Serve] is called.
func New(n *local.Node, lifecycle Lifecycle, settings Settings, parts Components) *Server {
	s := &Server{
		node: n, lifecycle: lifecycle, settings: settings, parts: parts,
		routes: map[string]endpoint{}, closing: make(chan struct{}),
	}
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

// Serve registers the handlers for calls from other members, and serves the API on listener in the background.
// The listener's connections must have completed their TLS handshake.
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
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			s.HandleRequest(w, r, identify)
		}),
		ReadHeaderTimeout: readHeaderTimeout, ReadTimeout: readTimeout,
		WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		MaxHeaderBytes: maxHeaderBytes, Protocols: protocols,
		ErrorLog:    slog.NewLogLogger(s.node.Logger().Handler(), slog.LevelDebug),
		BaseContext: func(net.Listener) context.Context { return s.node.Context() },
	}
}

// run serves listener until the server stops, and logs the error if the stop was unexpected.
func (s *Server) run(server *http.Server, listener net.Listener) {
	err := server.Serve(listener)
	if err != nil && !errors.Is(err, http.ErrServerClosed) && s.node.Context().Err() == nil {
		s.node.Logger().Error("the API server stopped unexpectedly; restart the node",
			"address", listener.Addr().String(), "reason", err)
	}
}

// Close stops the API. In-flight requests have shutdownTimeout to finish.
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

// HandleRequest serves one HTTP request. It finds the route, identifies and authorises the caller, calls the
// endpoint, and writes the response.
func (s *Server) HandleRequest(
	w http.ResponseWriter, req *http.Request, identify func(*http.Request, *fsm.View) Caller,
) {
	started := time.Now()
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Cache-Control", "no-store")
	e, err := s.findEndpoint(req)
	if err != nil {
		s.writeError(w, err)
		return
	}
	deadline := started.Add(requestTimeout)
	if e.route.Name == api.KeyCreate || e.route.Name == api.KeyRotate {
		// The key's type is not known yet. The handlers shorten the deadline with limitGeneration.
		deadline = started.Add(rsaRequestTimeout)
		_ = http.NewResponseController(w).SetWriteDeadline(deadline.Add(readTimeout)) // fails if w has no deadline
	}
	ctx := newRequestContext(req.Context(), deadline)
	defer ctx.close()
	r := &request{
		server: s, node: s.node, route: e.route, http: req, writer: w, identify: identify, view: s.node.View(),
	}
	r.caller = identify(req, r.view)
	// Send an identified caller the version of the member list, so that it can detect that its own list is stale.
	if row, ok := r.view.Cluster(); ok && r.caller.Role != api.Anyone {
		w.Header().Set(api.HeaderMembers, api.Cluster{Incarnation: row.Incarnation, Changes: row.Changes}.Version())
	}

	reply, err := r.authoriseAndServe(ctx, e)
	code := ""
	if err != nil {
		code = string(s.writeError(w, err))
	} else {
		s.writeResponse(w, r, reply)
	}
	s.Metrics.observeRequest(e.route.Name, code, time.Since(started))
}

// authoriseAndServe authorises the caller for the route, parses the headers that all routes share, and calls e.
func (r *request) authoriseAndServe(ctx context.Context, e endpoint) (any, error) {
	if err := r.authorise(ctx); err != nil {
		r.recordRefusal(ctx, err)
		return nil, err
	}
	if err := r.parseRequestID(); err != nil {
		return nil, err
	}
	ctx, err := r.withApprovalOptions(ctx)
	if err != nil {
		return nil, err
	}
	reply, err := e.serve(ctx, r.writer, r)
	// If r.view could not be refreshed, a refusal that a newer state might lift becomes a retryable error.
	return reply, r.wrapIfUnconfirmed(err)
}

// findEndpoint returns the endpoint for r's method and path. HEAD uses the endpoint for GET, and package http
// omits the body.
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
			return endpoint{}, &api.Error{Code: api.CodeBadRequest,
				Message: r.URL.Path + " does not support the method " + r.Method,
				Hint:    "use " + route.Pattern()}
		}
	}
	return endpoint{}, &api.Error{Code: api.CodeNotFound, Cause: api.CauseUnknownRoute,
		Message: "there is no such route", Hint: "GET /openapi.json lists the available routes"}
}

// reportedID returns the node's ID for a response, or "" if it is not known yet.
func (s *Server) reportedID() string {
	if s.node.SealedErr() != nil || s.node.ID() == [16]byte{} {
		return ""
	}
	return s.node.ID().String()
}

// setNodeHeaders sets the response headers for the node's ID, if it is known, and the state's age in seconds.
func (s *Server) setNodeHeaders(w http.ResponseWriter, age float64) {
	if id := s.reportedID(); id != "" {
		w.Header().Set(api.HeaderNode, id)
	}
	w.Header().Set(api.HeaderStateAge, strconv.FormatFloat(age, 'f', -1, 64))
}

// stateAge returns the age of the node's state in seconds, for [api.HeaderStateAge]. The result is 0 only if fresh
// is true, which means that the response is linearizable. It is -1 if the node has never had a state.
func (s *Server) stateAge(fresh bool) float64 {
	if fresh {
		return 0
	}
	age, ok := s.node.ReportedAge()
	if !ok {
		return -1
	}
	return float64(max(age.Milliseconds(), 1)) / 1000
}

// SetUnsealedComponents supplies the components that exist only on an unsealed node. It must be called before the
// node reports itself as unsealed.
func (s *Server) SetUnsealedComponents(
	pins *approval.PinnedOperators, device *device.Device, keys *keys.Keys,
	ceremonies *ceremony.Manager, audit *audit.FileStore, survivor *recovery.Survivor,
) {
	s.pins, s.device, s.keys, s.ceremonies, s.audit = pins, device, keys, ceremonies, audit
	s.survivor = survivor
	s.orders = &orders.Executor{Node: s.node, Pins: pins, Device: device, Keys: keys, Ceremonies: ceremonies}
}
