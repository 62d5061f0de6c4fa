package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// Caller is who sent a request over HTTP, as the state knows it. It is looked up for every
// request, so a removal takes effect at the next request.
type Caller struct {
	Role        api.Who          // Operator, User, Auditor, Approver, Fetcher, Socket; Anyone for all others
	Fingerprint dkek.Fingerprint // zero on the socket and for callers without a key
	Name        string
	client      *fsm.Client  // of a user, auditor, approver or fetcher
	workload    fsm.Workload // of a login's session
}

// identifyTLSCaller identifies the caller by the key that it proved in the TLS handshake. A member's
// key has no rights here: members have their own protocol.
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

func callerWithKey(view *fsm.View, key dkek.Fingerprint) Caller {
	caller := Caller{Role: api.Anyone, Fingerprint: key}
	if operator, ok := view.Operator(caller.Fingerprint); ok {
		caller.Role, caller.Name = api.Operator, operator.Name
	} else if client, ok := view.Client(caller.Fingerprint); ok && client.Auth == fsm.AuthKey {
		caller.Role, caller.Name, caller.client = api.Who(client.Role), client.Name, client
	}
	return caller
}

// identifySocketCaller returns the local administrator. Only this process's own user and root can use
// the socket, and it never gives an operator's rights.
func identifySocketCaller(*http.Request, *fsm.View) Caller {
	return Caller{Role: api.Socket, Name: "local administrator"}
}

// authorise refuses callers whose role may not use this route. While the node is sealed it admits
// only requests for health, status, profiles and the API's description, and the entry of the seal secret.
func (r *request) authorise(ctx context.Context) error {
	if r.node.SealedErr() != nil {
		switch r.route.Name {
		case api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.ClusterStatus, api.SecretSeal,
			api.NodeProfile:
		default:
			return r.node.SealedErr()
		}
	}
	refusal := r.checkAccess()
	switch {
	case refusal == nil || r.caller.Fingerprint == dkek.Fingerprint{}: // no state says anything about callers without a key
		return refusal
	case r.asksAsPrepared():
		return nil
	case !r.node.IsMember():
		return r.node.NotJoinedError()
	case r.admitPinnedOperator():
		return nil
	case !r.node.AwaitQuorum(ctx):
		if r.caller.Role == api.Anyone {
			return fmt.Errorf("%w: this node has yet to catch up, and does not know the caller's key %s", replog.ErrNoLeader, r.caller.Fingerprint)
		}
		return local.UnconfirmedError(refusal, replog.ErrNoLeader)
	}
	return r.node.DecideWithRecheck(ctx, r.view, func(view *fsm.View) error {
		r.view, r.caller = view, r.who(r.http, view)
		return r.checkAccess()
	})
}

// checkAccess refuses a caller whose role may not use this route. A client that has ended gets only what anyone gets.
func (r *request) checkAccess() error {
	if c := r.caller.client; c != nil && c.Ends != 0 {
		if expiryErr, ok := errors.AsType[*fsm.Error](c.CheckEnd(r.view.Now(r.node.Now()))); ok {
			if !r.route.May(api.Anyone) {
				return &api.Error{Code: api.CodeForbidden, Message: expiryErr.Message,
					Hint: "an operator moves its end: nodectl client set " + c.Name + " --valid-for DURATION"}
			}
			r.caller = Caller{Role: api.Anyone, Fingerprint: c.Fingerprint}
		}
	}
	switch {
	case r.route.May(r.caller.Role):
		return nil
	case r.caller.Role != api.Anyone:
		return &api.Error{Code: api.CodeForbidden, Message: string(r.caller.Role) + " " + r.caller.Name + " may not ask for " + r.route.Name,
			Hint: forbiddenHint(r.route)}
	case r.caller.Fingerprint == dkek.Fingerprint{}:
		return &api.Error{Code: api.CodeUnauthenticated, Message: "this needs a client key", Hint: "show the key of an operator or client in the TLS handshake"}
	}
	return &api.Error{Code: api.CodeForbidden, Message: "the key " + r.caller.Fingerprint.String() + " belongs to no client or operator here",
		Hint: "an operator lets it in: nodectl client add, also again after client remove"}
}

// admitPinnedOperator gives an operator whom this node has pinned the answers that a diagnosis needs, while
// the node has no state, as after a start without a quorum. Without them the operator could not find
// out what is wrong. There are no further rights, as the pins may be old.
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
		return "ask on the node itself, over its unix socket: --addr unix:/path"
	}
	return hints.Default(api.CodeForbidden)
}

// whoAmI says what the cluster knows about the caller.
func whoAmI(r *request) api.Identity {
	id := api.Identity{Role: r.caller.Role, Name: r.caller.Name, Rebuilding: r.view.Rebuilding()}
	if cluster, ok := r.view.Cluster(); ok && r.view.OriginID() != cluster.ID {
		id.ClusterOrigin = r.view.OriginID().String()
	}
	if r.caller.Role != api.Socket {
		id.Fingerprint = r.caller.Fingerprint.String()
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
