package httpapi

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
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

// request is one request, and what is known of it so far.
type request struct {
	server         *Server
	node           *local.Node
	route          api.Route
	http           *http.Request
	writer         http.ResponseWriter                   // nil in a call of Direct
	identify       func(*http.Request, *fsm.View) Caller // nil for the program that embeds the node
	caller         Caller
	id             fsm.RequestID // of a change
	view           *fsm.View     // the local state when the request came
	fresh          bool          // view is linearizable
	refreshErr     error         // why refreshView could not get the newest state
	remoteStateAge time.Duration // of the state at another node that carried it out

	auditPending bool // its change is in force, and a required sink lacks the record
}

// endpoint serves one route. Request and Response are zero values of its types, for the test
// that compares them with the table of routes.
type endpoint struct {
	route             api.Route
	Request, Response any
	Secrets           int
	serve             func(ctx context.Context, w http.ResponseWriter, r *request) (any, error)
	// call is serve for [Direct]. Only the endpoints of withBody have it.
	call func(ctx context.Context, r *request, query, answer any) error
}

// withBody makes an endpoint that takes a query or a JSON body.
func withBody[Q, A any](serve func(ctx context.Context, r *request, q *Q) (A, error)) endpoint {
	plain := plainFieldsOf(reflect.TypeFor[Q]())
	return endpoint{Request: *new(Q), Response: *new(A), serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
		q := new(Q)
		if err := r.decodeInput(w, q, plain); err != nil {
			return nil, err
		}
		return serve(ctx, r, q)
	}, call: func(ctx context.Context, r *request, query, answer any) error {
		result, err := serve(ctx, r, new(query.(Q)))
		if err == nil {
			*answer.(*A) = result
		}
		return err
	}}
}

// withoutBody makes an endpoint that takes nothing.
func withoutBody[A any](serve func(ctx context.Context, r *request) (A, error)) endpoint {
	return endpoint{Response: *new(A), serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
		if err := r.rejectQuery(); err != nil {
			return nil, err
		}
		return serve(ctx, r)
	}}
}

// withSecrets makes an endpoint that takes secrets, which are wiped when it is done.
func withSecrets[A any](count int, serve func(ctx context.Context, r *request, secrets []*secret.Bytes) (A, error)) endpoint {
	return endpoint{Response: *new(A), Secrets: count, serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
		if err := r.rejectQuery(); err != nil {
			return nil, err
		}
		if err := r.checkContentType(api.TypeSecrets); err != nil {
			return nil, err
		}
		raw, err := api.ReadSecrets(http.MaxBytesReader(w, r.http.Body, api.MaxBody), count)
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

// withRawResponse makes an endpoint whose answer is not JSON of our types.
func withRawResponse(serve func(ctx context.Context, w http.ResponseWriter, r *request) error) endpoint {
	return endpoint{serve: func(ctx context.Context, w http.ResponseWriter, r *request) (any, error) {
		return nil, serve(ctx, w, r)
	}}
}

// decodeInput fills q from the query or the body, strictly. plain are the fields of its type.
func (r *request) decodeInput(w http.ResponseWriter, q any, plain plainFields) error {
	if r.route.Query != nil {
		values, err := url.ParseQuery(r.http.URL.RawQuery) // URL.Query leaves out what it cannot read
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
	body := getBuffer(r.http.ContentLength)
	defer putBuffer(body)
	_, err := body.ReadFrom(http.MaxBytesReader(w, r.http.Body, api.MaxBody))
	if err == nil && !plain.decode(body.Bytes(), q) {
		err = decodeBody(body.Bytes(), q)
	}
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return &api.Error{Code: api.CodeTooLarge, Message: "the request is longer than 1 MiB", Hint: "send less at once"}
	}
	if err != nil {
		return local.Malformed("the body is not what %s takes: %v", r.route.Path, err)
	}
	return nil
}

// checkContentType refuses a body of another type. HTML forms cannot send these types, so a web page
// cannot make a browser send requests under its user's key.
func (r *request) checkContentType(want string) error {
	header := r.http.Header.Get("Content-Type")
	if header == want {
		return nil
	}
	got, _, err := mime.ParseMediaType(header)
	if err != nil || got != want {
		return local.Malformed("the body of %s is of type %s", r.route.Path, want)
	}
	return nil
}

// parseRequestID reads the ID that makes a repeated change harmless.
func (r *request) parseRequestID() error {
	header := r.http.Header.Get(api.HeaderRequest)
	if !r.route.Changes {
		return nil
	}
	raw, err := hex.DecodeString(header)
	if err != nil || len(raw) != len(r.id) || hex.EncodeToString(raw) != header {
		return &api.Error{Code: api.CodeBadRequest, Message: "a change carries the header " + api.HeaderRequest + " with a request ID of 32 hexadecimal digits",
			Hint: "draw 16 random bytes for each change, and send the same ones when you repeat it"}
	}
	copy(r.id[:], raw)
	if r.id == (fsm.RequestID{}) {
		return local.Malformed("a request ID must not be all zeros")
	}
	return nil
}

// refreshView brings the view up to date if a majority answers soon. Otherwise the answer comes from
// what this node has, and says how old that is. A node that has no state yet refuses.
func (r *request) refreshView(ctx context.Context) error {
	if err := r.refreshWith(ctx, r.node.BestEffortView); err != nil {
		return err
	}
	if _, known := r.view.Cluster(); !known {
		return r.node.NotCaughtUpError()
	}
	return nil
}

// refreshAnyView is refreshView for the answers that a node can give without a state.
func (r *request) refreshAnyView(ctx context.Context) error {
	return r.refreshWith(ctx, r.node.BestEffortViewNoWait)
}

func (r *request) refreshWith(ctx context.Context, getView func(context.Context) (*fsm.View, error)) error {
	if _, err := r.node.Membership(); err != nil {
		return err
	}
	r.view, r.refreshErr = getView(ctx)
	r.fresh = r.refreshErr == nil
	if r.caller.client != nil {
		if current := r.identify(r.http, r.view); current.Role == r.caller.Role { // it may have been added again, with other prefixes
			r.caller = current
		}
	}
	return nil
}

// wrapIfUnconfirmed returns an error of an endpoint, unless it is a refusal that follows a refresh without a
// majority: then the caller is told to try again.
func (r *request) wrapIfUnconfirmed(err error) error {
	if r.refreshErr != nil && !r.fresh && local.IsStateRefusal(err) {
		return local.UnconfirmedError(err, r.refreshErr)
	}
	return err
}

// rejectUnconfirmedEmpty refuses to send an empty list that no majority has confirmed: it would say that there is no
// such thing.
func (r *request) rejectUnconfirmedEmpty(count int, what string) error {
	if count > 0 || r.fresh {
		return nil
	}
	return local.NotFound("there are no %s", what)
}

// withLateAudit returns the context for a change whose answer can say that its audit record is pending.
func (r *request) withLateAudit(ctx context.Context) context.Context {
	return local.WithLateAudit(ctx, &r.auditPending)
}

// propose proposes in the caller's name, under the caller's request ID, and
// brings the view up to date.
func (r *request) propose(ctx context.Context, body fsm.Body) error {
	command := r.node.NewCommand(r.asCaller(), r.id, body)
	err := r.server.keys.ProposeWithPermit(ctx, command, func() error {
		_, err := r.server.parts.Members.Propose(r.withLateAudit(ctx), command)
		return err
	})
	r.view = r.node.View()
	if err == nil {
		r.fresh = true // it contains the change, and everything before it
	} else if local.IsPeerResponse(err) {
		r.refreshErr = nil // the leader has refused it
	}
	return err
}

// writeResponse sends an answer. Endpoints made by content have sent theirs already.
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
	s.heads(w, r.ageOf())
	w.Header().Set("Content-Type", api.TypeJSON)
	w.Header().Set("Content-Length", strconv.Itoa(body.Len()))
	if health, ok := reply.(api.Health); ok && r.route.Name == api.HealthReady && !health.Ready {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	// The client has gone if this fails, and there is nobody to tell.
	w.Write(body.Bytes())
}
