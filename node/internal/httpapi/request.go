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
	server      *Server
	node        *local.Node
	route       api.Route
	http        *http.Request
	writer      http.ResponseWriter
	who         func(*http.Request, *fsm.View) Caller // nil for the program that embeds the node
	caller      Caller
	id          fsm.RequestID // of a change
	view        *fsm.View     // the local state when the request came
	fresh       bool          // view is linearizable
	unconfirmed error         // why look could not get the newest state
	age         time.Duration // of the state at another node that carried it out
	counted     bool          // its context has a limit.Request

	auditPending bool // its change is in force, and a required sink lacks the record
}

// endpoint serves one route. Request and Response are zero values of its types, for the test
// that compares them with the table of routes.
type endpoint struct {
	route             api.Route
	Request, Response any
	Secrets           int
	serve             func(ctx context.Context, w http.ResponseWriter, a *request) (any, error)
}

// ask makes an endpoint that takes a query or a JSON body.
func ask[Q, A any](serve func(ctx context.Context, a *request, q *Q) (A, error)) endpoint {
	plain := plainFieldsOf(reflect.TypeFor[Q]())
	return endpoint{Request: *new(Q), Response: *new(A), serve: func(ctx context.Context, w http.ResponseWriter, a *request) (any, error) {
		q := new(Q)
		if err := a.read(w, q, plain); err != nil {
			return nil, err
		}
		return serve(ctx, a, q)
	}}
}

// look makes an endpoint that takes nothing.
func look[A any](serve func(ctx context.Context, a *request) (A, error)) endpoint {
	return endpoint{Response: *new(A), serve: func(ctx context.Context, w http.ResponseWriter, a *request) (any, error) {
		if err := a.noQuery(); err != nil {
			return nil, err
		}
		return serve(ctx, a)
	}}
}

// enter makes an endpoint that takes secrets, which are wiped when it is done.
func enter[A any](count int, serve func(ctx context.Context, a *request, secrets []*secret.Bytes) (A, error)) endpoint {
	return endpoint{Response: *new(A), Secrets: count, serve: func(ctx context.Context, w http.ResponseWriter, a *request) (any, error) {
		if err := a.noQuery(); err != nil {
			return nil, err
		}
		if err := a.wantType(api.TypeSecrets); err != nil {
			return nil, err
		}
		raw, err := api.ReadSecrets(http.MaxBytesReader(w, a.http.Body, api.MaxBody), count)
		var secrets []*secret.Bytes
		for _, b := range raw {
			s := secret.Take(b)
			defer s.Wipe()
			secrets = append(secrets, s)
		}
		if err != nil {
			return nil, local.Malformed("%v", err)
		}
		return serve(ctx, a, secrets)
	}}
}

// content makes an endpoint whose answer is not JSON of our types.
func content(serve func(ctx context.Context, w http.ResponseWriter, a *request) error) endpoint {
	return endpoint{serve: func(ctx context.Context, w http.ResponseWriter, a *request) (any, error) {
		return nil, serve(ctx, w, a)
	}}
}

// read fills q from the query or the body, strictly. plain are the fields of its type.
func (a *request) read(w http.ResponseWriter, q any, plain plainFields) error {
	if a.route.Query != nil {
		values, err := url.ParseQuery(a.http.URL.RawQuery) // URL.Query leaves out what it cannot read
		if err == nil {
			err = api.DecodeQuery(values, q)
		}
		if err != nil {
			return local.Malformed("%v", err)
		}
		return nil
	}
	if err := a.noQuery(); err != nil {
		return err
	}
	if err := a.wantType(api.TypeJSON); err != nil {
		return err
	}
	body := takeBuffer(a.http.ContentLength)
	defer giveBuffer(body)
	_, err := body.ReadFrom(http.MaxBytesReader(w, a.http.Body, api.MaxBody))
	if err == nil && !plain.decode(body.Bytes(), q) {
		err = decodeBody(body.Bytes(), q)
	}
	var large *http.MaxBytesError
	if errors.As(err, &large) {
		return &api.Error{Code: api.CodeTooLarge, Message: "the request is longer than 1 MiB", Hint: "send less at once"}
	}
	if err != nil {
		return local.Malformed("the body is not what %s takes: %v", a.route.Path, err)
	}
	return nil
}

// wantType refuses a body of another type. HTML forms cannot send these types, so a web page
// cannot make a browser send requests under its user's key.
func (a *request) wantType(want string) error {
	given := a.http.Header.Get("Content-Type")
	if given == want {
		return nil
	}
	got, _, err := mime.ParseMediaType(given)
	if err != nil || got != want {
		return local.Malformed("the body of %s is of type %s", a.route.Path, want)
	}
	return nil
}

// requestID reads the ID that makes a repeated change harmless.
func (a *request) requestID() error {
	given := a.http.Header.Get(api.HeaderRequest)
	if !a.route.Changes {
		return nil
	}
	raw, err := hex.DecodeString(given)
	if err != nil || len(raw) != len(a.id) || hex.EncodeToString(raw) != given {
		return &api.Error{Code: api.CodeBadRequest, Message: "a change carries the header " + api.HeaderRequest + " with a request ID of 32 hexadecimal digits",
			Hint: "draw 16 random bytes for each change, and send the same ones when you repeat it"}
	}
	copy(a.id[:], raw)
	if a.id == (fsm.RequestID{}) {
		return local.Malformed("a request ID must not be all zeros")
	}
	return nil
}

// look brings the view up to date if a majority answers soon. Otherwise the answer comes from
// what this node has, and says how old that is. A node that has no state yet refuses.
func (a *request) look(ctx context.Context) error {
	if err := a.lookAtAny(ctx); err != nil {
		return err
	}
	if _, known := a.view.Cluster(); !known {
		return a.node.Behind()
	}
	return nil
}

// lookAtAny is look for the answers that a node can give without a state.
func (a *request) lookAtAny(ctx context.Context) error {
	if a.node.Joined.Load() == nil {
		return a.node.Outside()
	}
	a.view, a.unconfirmed = a.node.Look(ctx)
	a.fresh = a.unconfirmed == nil
	if a.caller.client != nil {
		if now := a.who(a.http, a.view); now.Role == a.caller.Role { // it may have been added again, with other prefixes
			a.caller = now
		}
	}
	return nil
}

// confirmed returns an error of an endpoint, unless it is a refusal that follows a look without a
// majority: then the caller is told to try again.
func (a *request) confirmed(err error) error {
	if a.unconfirmed != nil && !a.fresh && local.IsRefusal(err) {
		return local.Unconfirmed(err, a.unconfirmed)
	}
	return err
}

// listed refuses to send an empty list that no majority has confirmed: it would say that there is no
// such thing.
func (a *request) listed(count int, what string) error {
	if count > 0 || a.fresh {
		return nil
	}
	return local.NotFound("there are no %s", what)
}

// change proposes in the caller's name, under the caller's request ID, and
// brings the view up to date.
func (a *request) change(ctx context.Context, body fsm.Body) (fsm.Result, error) {
	result, err := a.server.Members.Propose(local.WithLateRecord(ctx, &a.auditPending), fsm.Command{
		Header: fsm.Header{Request: a.id, Actor: fsm.Actor{Who: a.caller.Fingerprint, Node: a.node.ID}}, Body: body,
	})
	a.view = a.node.View()
	if err == nil {
		a.fresh = true // it contains the change, and everything before it
	} else if local.IsAnswer(err) {
		a.unconfirmed = nil // the leader has refused it
	}
	return result, err
}

// write sends an answer. Endpoints made by content have sent theirs already.
func (f *Server) write(w http.ResponseWriter, a *request, reply any) {
	if reply == nil {
		return
	}
	if a.auditPending {
		reply = withAuditPending(reply)
	}
	body := takeBuffer(0)
	defer giveBuffer(body)
	if err := json.NewEncoder(body).Encode(reply); err != nil {
		f.fail(w, err)
		return
	}
	f.heads(w, a.ageOf())
	w.Header().Set("Content-Type", api.TypeJSON)
	w.Header().Set("Content-Length", strconv.Itoa(body.Len()))
	if health, ok := reply.(api.Health); ok && a.route.Name == api.HealthReady && !health.Ready {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	// The client has gone if this fails, and there is nobody to tell.
	w.Write(body.Bytes())
}
