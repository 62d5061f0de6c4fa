package httpapi

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"reflect"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A request holds the state of one API request while it is being served.
//
// Handlers read the replicated state from a view, which is a snapshot of this node's copy and may be stale.
// [request.refreshView] tries to have a quorum confirm that the view is the latest. If that fails, the request is
// still served, but from an unconfirmed view.
type request struct {
	server *Server
	node   *local.Node
	route  api.Route
	http   *http.Request
	writer http.ResponseWriter // nil for an in-process call

	// identify determines the caller according to a view. It is nil if the caller is the host program.
	identify func(*http.Request, *fsm.View) Caller
	caller   Caller
	id       fsm.RequestID // the idempotency key of a request that modifies the state

	view           *fsm.View     // the local state at the request's arrival, until a refresh or a proposal replaces it
	fresh          bool          // whether a quorum has confirmed view, which makes reads from it linearisable
	refreshErr     error         // why the last refresh could not obtain the latest state
	remoteStateAge time.Duration // the age of another node's state, if that node performed the operation

	// auditPending is set if the request's change has taken effect, but a required audit sink has not
	// received its record yet.
	auditPending bool
}

// An endpoint serves one route. Request and Response hold zero values of the handler's types, and Secrets is
// the number of secrets in the body. A test compares them with the table of routes.
type endpoint struct {
	route             api.Route
	Request, Response any
	Secrets           int
	serve             func(ctx context.Context, w http.ResponseWriter, r *request) (any, error)
	// call replaces serve for in-process calls. It is nil for an endpoint that writes its own response.
	call func(ctx context.Context, r *request, input, output any) error
}

// withBody returns an endpoint whose input is decoded from the query string or a JSON body.
func withBody[Q, A any](serve func(ctx context.Context, r *request, q *Q) (A, error)) endpoint {
	plain := plainFieldsOf(reflect.TypeFor[Q]())
	return endpoint{Request: *new(Q), Response: *new(A),
		serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
			q := new(Q)
			if err := r.decodeInput(w, q, plain); err != nil {
				return nil, err
			}
			return serve(ctx, r, q)
		},
		call: inProcess(serve)}
}

// inProcess adapts a handler to in-process calls. Their input is a Q, a *Q or nil, and their output an *A or nil.
func inProcess[Q, A any](
	serve func(ctx context.Context, r *request, q *Q) (A, error),
) func(ctx context.Context, r *request, input, output any) error {
	return func(ctx context.Context, r *request, input, output any) error {
		if pointer, ok := input.(*Q); ok && pointer != nil {
			input = *pointer
		}
		q, inputMatches := input.(Q)
		response, outputMatches := output.(*A)
		if (input != nil && !inputMatches) || (output != nil && !outputMatches) {
			return local.Malformed("%s requires a %T and a %T", r.route.Name, q, response)
		}
		result, err := serve(ctx, r, &q)
		if err != nil || response == nil {
			return err
		}
		if r.auditPending {
			result = withAuditPending(result).(A)
		}
		*response = result
		return nil
	}
}

// withoutBody returns an endpoint that has no input.
func withoutBody[A any](serve func(ctx context.Context, r *request) (A, error)) endpoint {
	return endpoint{Response: *new(A),
		serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
			if err := r.rejectQuery(); err != nil {
				return nil, err
			}
			return serve(ctx, r)
		},
		call: inProcess(func(ctx context.Context, r *request, _ *struct{}) (A, error) { return serve(ctx, r) })}
}

// withSecrets returns an endpoint whose body consists of count secrets. They are wiped when serve returns.
func withSecrets[A any](
	count int, serve func(ctx context.Context, r *request, secrets []*secret.Bytes) (A, error),
) endpoint {
	return endpoint{Response: *new(A), Secrets: count,
		serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
			if err := r.rejectQuery(); err != nil {
				return nil, err
			}
			if err := r.checkContentType(api.TypeSecrets); err != nil {
				return nil, err
			}
			raw, err := api.ReadSecrets(http.MaxBytesReader(w, r.http.Body, api.MaxBody), count)
			// Schedule the wiping before checking err, so that no return path skips it.
			var secrets []*secret.Bytes
			for _, b := range raw {
				s := secret.Take(b)
				defer s.Wipe()
				secrets = append(secrets, s)
			}
			if err != nil {
				return nil, local.Malformed("%v", err)
			}
			return serve(ctx, r, secrets)
		}}
}

// withRawResponse returns an endpoint that writes its own response, instead of returning a value to encode as JSON.
func withRawResponse(serve func(ctx context.Context, w http.ResponseWriter, r *request) error) endpoint {
	return endpoint{serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
		return nil, serve(ctx, w, r)
	}}
}

// decodeInput strictly decodes the query string or the JSON body, depending on the route, into q. plain lists the
// string and byte fields of q, for a fast path that decodes most bodies without encoding/json.
func (r *request) decodeInput(w http.ResponseWriter, q any, plain plainFields) error {
	if r.route.Query != nil {
		values, err := url.ParseQuery(r.http.URL.RawQuery) // URL.Query would silently drop malformed pairs
		if err == nil {
			err = api.DecodeQuery(values, q)
		}
		if err != nil && !errors.As(err, new(*api.Error)) {
			return local.Malformed("%v", err)
		}
		return err
	}
	if err := r.rejectQuery(); err != nil {
		return err
	}
	if err := r.checkContentType(api.TypeJSON); err != nil {
		return err
	}

	limit := int64(api.MaxBody)
	if r.mayHaveLargeBody() {
		limit = int64(r.route.MaxBodySize())
		r.server.largeBodyMu.Lock()
		defer r.server.largeBodyMu.Unlock()
	}
	body := getBuffer(r.http.ContentLength)
	defer putBuffer(body)
	_, err := body.ReadFrom(http.MaxBytesReader(w, r.http.Body, limit))
	// plain.decode fills in q, or returns false if the body needs the general decoder.
	if err == nil && !plain.decode(body.Bytes(), q) {
		err = decodeBody(body.Bytes(), q)
	}
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return &api.Error{Code: api.CodeTooLarge, Hint: "split the data into smaller requests",
			Message: fmt.Sprintf("the request body exceeds the limit of %d MiB", tooLarge.Limit>>20)}
	}
	if err != nil {
		return local.Malformed("invalid request body for %s: %v", r.route.Path, err)
	}
	return nil
}

// mayHaveLargeBody reports whether the request announces more than [api.MaxBody], and is allowed that. The key is not
// known before the body is read, but the caller must be able to sign with some key.
func (r *request) mayHaveLargeBody() bool {
	maySign := r.caller.client == nil || r.caller.client.Verbs&fsm.Sign != 0
	return r.http.ContentLength > api.MaxBody && r.route.MaxBodySize() > api.MaxBody && maySign
}

// checkContentType returns an error unless the body has the given media type. This prevents cross-site request
// forgery: HTML forms cannot send the API's types, so a web page cannot submit requests with its visitor's key.
func (r *request) checkContentType(want string) error {
	header := r.http.Header.Get("Content-Type")
	if header == want {
		return nil
	}
	got, _, err := mime.ParseMediaType(header)
	if err != nil || got != want {
		return local.Malformed("%s requires Content-Type %s", r.route.Path, want)
	}
	return nil
}

// parseRequestID sets r.id from the request header, if the route modifies the state. The ID makes retries idempotent.
func (r *request) parseRequestID() error {
	header := r.http.Header.Get(api.HeaderRequest)
	if !r.route.Changes {
		return nil
	}
	raw, err := hex.DecodeString(header)
	if err != nil || len(raw) != len(r.id) || hex.EncodeToString(raw) != header {
		return &api.Error{Code: api.CodeBadRequest,
			Message: "this request requires the header " + api.HeaderRequest +
				" with a request ID of 32 hexadecimal digits, in lower case",
			Hint: "generate 16 random bytes as the ID of each change, and send the same ID when you retry"}
	}
	copy(r.id[:], raw)
	if r.id == (fsm.RequestID{}) {
		return local.Malformed("a request ID must not be all zeros")
	}
	return nil
}

// refreshView updates r.view to the latest state if a quorum responds promptly. Otherwise it falls back to the
// local state, whose age the response will report. It fails if the node is not a member or has no state yet.
func (r *request) refreshView(ctx context.Context) error {
	if err := r.refreshWith(ctx, r.node.BestEffortView); err != nil {
		return err
	}
	if _, known := r.view.Cluster(); !known {
		return r.node.NotCaughtUpError()
	}
	return nil
}

// refreshAnyView is like [request.refreshView], but accepts an empty state and does not wait for the first election.
func (r *request) refreshAnyView(ctx context.Context) error {
	return r.refreshWith(ctx, r.node.BestEffortViewNoWait)
}

// refreshWith replaces r.view with the result of getView. An error from getView only means that the view is
// unconfirmed, so it is stored in r.refreshErr instead of being returned.
func (r *request) refreshWith(ctx context.Context, getView func(context.Context) (*fsm.View, error)) error {
	if _, err := r.node.Membership(); err != nil {
		return err
	}
	r.view, r.refreshErr = getView(ctx)
	r.fresh = r.refreshErr == nil
	if r.caller.client != nil {
		// Identify the caller again in the new view. Since the old one, the client may have been removed and
		// added again, with permission for different key name prefixes.
		if current := r.identify(r.http, r.view); current.Role == r.caller.Role {
			r.caller = current
		}
	}
	return nil
}

// wrapIfUnconfirmed turns a handler's refusal into a retryable error if a newer state might allow the request
// and the refresh of the view has failed. It returns other errors unchanged.
func (r *request) wrapIfUnconfirmed(err error) error {
	if r.refreshErr != nil && !r.fresh && local.IsStateRefusal(err) {
		return local.UnconfirmedError(err, r.refreshErr)
	}
	return err
}

// rejectUnconfirmedEmpty returns an error if a list is empty and no quorum has confirmed the view, since the
// caller would wrongly conclude that no such items exist. [request.wrapIfUnconfirmed] makes the error retryable.
func (r *request) rejectUnconfirmedEmpty(count int, what string) error {
	if count > 0 || r.fresh {
		return nil
	}
	return local.NotFound("there are no %s", what)
}

// withLateAudit returns a context in which a protective change, such as disabling a key, may succeed before its
// audit record is delivered. The response then reports the record as pending. See [local.WithLateAudit].
func (r *request) withLateAudit(ctx context.Context) context.Context {
	return local.WithLateAudit(ctx, &r.auditPending)
}

// propose proposes a command on the caller's behalf, with the caller's request ID, and then reloads r.view.
// If dual control applies to the command, it first obtains the operators' permit.
func (r *request) propose(ctx context.Context, body fsm.Body) error {
	command := r.node.NewCommand(r.asCaller(), r.id, body)
	err := r.server.keys.ProposeWithPermit(ctx, command, func() error {
		_, err := r.server.parts.Members.Propose(r.withLateAudit(ctx), command)
		return err
	})
	r.view = r.node.View()
	if err == nil {
		r.fresh = true // the view contains this command and all earlier ones
	} else if local.IsPeerResponse(err) {
		r.refreshErr = nil // the leader's refusal is final, so wrapIfUnconfirmed must not make it retryable
	}
	return err
}

// writeResponse sends reply as JSON. reply is nil if the endpoint has already written its own response.
func (s *Server) writeResponse(w http.ResponseWriter, r *request, reply any) {
	if reply == nil {
		return
	}
	if r.auditPending {
		reply = withAuditPending(reply)
	}
	body := getBuffer(0)
	defer putBuffer(body)
	if err := json.NewEncoder(body).Encode(reply); err != nil {
		s.writeError(w, err)
		return
	}
	s.setNodeHeaders(w, r.stateAge())
	w.Header().Set("Content-Type", api.TypeJSON)
	w.Header().Set("Content-Length", strconv.Itoa(body.Len()))
	if health, ok := reply.(api.Health); ok && r.route.Name == api.HealthReady && !health.Ready {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	// A write error means that the client has disconnected, so it cannot be reported.
	w.Write(body.Bytes())
}
