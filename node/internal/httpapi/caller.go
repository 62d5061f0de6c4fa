package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// A Caller identifies the sender of an HTTP request. Operators and clients are looked up in the
// replicated state for every request, so a removal also affects connections that are already open.
type Caller struct {
	Role        api.Who          // Operator, User, Auditor, Approver, Fetcher, Socket, roleHost; else Anyone
	Fingerprint dkek.Fingerprint // zero on the socket and for callers without a key
	Name        string
	client      *fsm.Client  // set for a user, auditor, approver or fetcher
	workload    fsm.Workload // set if the client is a login: the program that owns the session
}

// identifyTLSCaller identifies the caller by the key with which it authenticated in the TLS handshake. A
// member's node key grants no permissions here, because members use a separate protocol.
func (s *Server) identifyTLSCaller(r *http.Request, view *fsm.View) Caller {
	if r.TLS == nil {
		return Caller{Role: api.Anyone}
	}
	peer, ok := transport.PeerFingerprint(*r.TLS)
	if !ok {
		return Caller{Role: api.Anyone}
	}
	return callerWithKey(view, dkek.Fingerprint(peer))
}

// callerWithKey returns the operator or client that authenticates with key. If there is none, the
// caller's role is [api.Anyone].
func callerWithKey(view *fsm.View, key dkek.Fingerprint) Caller {
	caller := Caller{Role: api.Anyone, Fingerprint: key}
	if operator, ok := view.Operator(caller.Fingerprint); ok {
		caller.Role, caller.Name = api.Operator, operator.Name
	} else if client, ok := view.Client(caller.Fingerprint); ok && client.Auth == fsm.AuthKey {
		caller.Role, caller.Name, caller.client = api.Who(client.Role), client.Name, client
	}
	return caller
}

// identifySocketCaller returns the local administrator. Only root and this process's own user can use
// the Unix socket, and it never grants the role of an operator.
func identifySocketCaller(*http.Request, *fsm.View) Caller {
	return Caller{Role: api.Socket, Name: "local administrator"}
}

// authorise returns an error unless the caller may use the request's route. It may update r.caller and
// r.view.
func (r *request) authorise(ctx context.Context) error {
	if err := r.checkRouteIsServed(); err != nil {
		return err
	}

	refusal := r.checkAccess()
	hasKey := r.caller.Fingerprint != dkek.Fingerprint{}
	if refusal == nil || !hasKey {
		return refusal // for a caller without a key, no other state would change the result
	}
	return r.recheckRefusal(ctx, refusal)
}

// checkRouteIsServed returns an error if the node serves the route to no caller. While the node is sealed (waiting for
// its seal secret), it serves only health, status, profiles, the OpenAPI description and the entry of that secret.
func (r *request) checkRouteIsServed() error {
	switch r.route.Name {
	case api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.ClusterStatus, api.SecretSeal,
		api.NodeProfile:
		return nil
	}
	if err := r.node.SealedErr(); err != nil || isServedWhileHeld(r.route) {
		return err
	}
	return r.node.HeldErr()
}

// recheckRefusal makes the final decision on a key that was refused according to the local state, which may be
// missing or stale. It returns nil if the caller may use the route after all, and may update r.caller and r.view.
func (r *request) recheckRefusal(ctx context.Context, refusal error) error {
	// The local administrator can name operators who may set up a new node remotely.
	if admitted := r.admitSetupOperator(); admitted {
		return nil
	}
	isHeld := r.node.SealedErr() == nil && r.node.HeldErr() != nil
	if !r.node.IsMember() && !isHeld {
		return r.node.NotJoinedError()
	}
	if admitted := r.admitPinnedOperator(); admitted {
		return nil
	}
	if isHeld {
		return refusal // no other state will arrive
	}

	// The key may have just been added at another node. Only a quorum can rule that out.
	if !r.node.AwaitQuorum(ctx) {
		if r.caller.Role == api.Anyone {
			return fmt.Errorf("%w: this node may be out of date, and does not recognise the caller's key %s",
				replog.ErrNoLeader, r.caller.Fingerprint)
		}
		return local.UnconfirmedError(refusal, replog.ErrNoLeader)
	}
	return r.node.DecideWithRecheck(ctx, r.view, func(view *fsm.View) error {
		r.caller = r.identify(r.http, view)
		r.view = view
		return r.checkAccess()
	})
}

// checkAccess returns an error if the caller's role may not use the route. An expired client may use
// only the routes that are open to anyone, and for those checkAccess demotes r.caller to [api.Anyone].
func (r *request) checkAccess() error {
	r.identifyByPins()

	// Ends is the client's expiry time, or 0 if it never expires.
	if c := r.caller.client; c != nil && c.Ends != 0 {
		now := r.node.ExpiryTime(r.view)
		if expiryErr, expired := errors.AsType[*fsm.Error](c.CheckEnd(now)); expired {
			if !r.route.May(api.Anyone) {
				return &api.Error{Code: api.CodeForbidden, Message: expiryErr.Message,
					Hint: hints.For(cause.ClientExpired, c.Name)}
			}
			r.caller = Caller{Role: api.Anyone, Fingerprint: c.Fingerprint}
		}
	}

	switch {
	case r.route.May(r.caller.Role):
		return nil
	case r.caller.Role != api.Anyone:
		return &api.Error{Code: api.CodeForbidden,
			Message: string(r.caller.Role) + " " + r.caller.Name + " may not call " + r.route.Name,
			Hint:    forbiddenHint(r.route)}
	case r.caller.Fingerprint == dkek.Fingerprint{}:
		return &api.Error{Code: api.CodeUnauthenticated, Message: "this request requires a client or operator key",
			Hint: "present the key in a TLS client certificate"}
	}
	return &api.Error{Code: api.CodeForbidden,
		Message: "the key " + r.caller.Fingerprint.String() + " belongs to no client or operator of this cluster",
		Hint:    hints.For(cause.CallerUnknown)}
}

// admitPinnedOperator reports whether the caller may use a diagnostic route although the node has no
// state, as after a start without a quorum. If so, it sets the caller's role to auditor.
//
// The caller must be a pinned operator, that is, one whom this node has verified and stored locally.
// Without this exception, operators could not find out what is wrong. They get no further permissions,
// because the pinned set may be outdated.
func (r *request) admitPinnedOperator() bool {
	switch r.route.Name {
	case api.ClusterStatus, api.DeviceInfo, api.OperatorList, api.Metrics:
	default:
		return false
	}
	if _, known := r.view.Cluster(); known {
		return false
	}
	operator, ok := r.server.pins.Current().Find(r.caller.Fingerprint)
	if ok {
		r.caller.Role, r.caller.Name = api.Auditor, operator.Name
	}
	return ok
}

func forbiddenHint(route api.Route) string {
	if route.May(api.Socket) && !route.May(api.Operator) {
		return "run the command on the node itself, over its Unix socket: --addr unix:/path"
	}
	return hints.Default(api.CodeForbidden)
}

// whoAmI returns the caller's identity and permissions.
func whoAmI(r *request) api.Identity {
	id := api.Identity{Role: r.caller.Role, Name: r.caller.Name, Rebuilding: r.view.Rebuilding()}
	id.CommandVersion = r.view.CommandVersion()
	// A cluster that was rebuilt from a backup has a new ID. Its origin is the first cluster in the series of rebuilds.
	if cluster, ok := r.view.Cluster(); ok && r.view.OriginID() != cluster.ID {
		id.ClusterOrigin = r.view.OriginID().String()
	}
	if r.caller.Role != api.Socket {
		id.Fingerprint = r.asCaller().Fingerprint.String()
	}
	if r.caller.client != nil {
		id.Prefixes, id.Verbs = r.caller.client.Prefixes, verbsToWire(r.caller.client.Verbs)
		id.EndsAt = apiform.Client(r.caller.client).EndsAt
	}
	return id
}

func verbsToWire(verbs fsm.Verbs) []api.Verb {
	wire := []api.Verb{}
	for _, name := range verbs.Names() {
		wire = append(wire, api.Verb(name))
	}
	return wire
}

func verbsFromWire(verbs []api.Verb) (fsm.Verbs, error) {
	names := make([]string, len(verbs))
	for i, v := range verbs {
		names[i] = string(v)
	}
	return fsm.ParseVerbs(names)
}
