package httpapi

import (
	"context"
	"fmt"
	"net/http"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// Caller is who sent a request over HTTP, as the state knows it. It is looked up for every
// request, so a removal takes effect at the next request.
type Caller struct {
	Role        api.Who          // Operator, User, Auditor, Socket; Anyone for all others
	Fingerprint dkek.Fingerprint // zero on the socket and for callers without a key
	Name        string
	client      *fsm.Client // of a user or auditor
}

// whoOnPort identifies the caller by the key that it proved in the TLS handshake. A member's
// key has no rights here: members have their own protocol.
func (f *Server) whoOnPort(r *http.Request, view *fsm.View) Caller {
	if r.TLS == nil {
		return Caller{Role: api.Anyone}
	}
	peer, ok := transport.PeerFingerprint(*r.TLS)
	if !ok {
		return Caller{Role: api.Anyone}
	}
	v := Caller{Role: api.Anyone, Fingerprint: dkek.Fingerprint(peer)}
	if operator, ok := view.Operator(v.Fingerprint); ok {
		v.Role, v.Name = api.Operator, operator.Name
	} else if client, ok := view.Client(v.Fingerprint); ok {
		v.Role, v.Name, v.client = api.Who(client.Role), client.Name, client
	}
	return v
}

// whoOnSocket returns the local administrator. Only this process's own user and root can use
// the socket, and it never gives an operator's rights.
func whoOnSocket(*http.Request, *fsm.View) Caller {
	return Caller{Role: api.Socket, Name: "local administrator"}
}

// admit refuses callers whose role may not use this route. While the node is sealed it admits
// only requests for health, status and the API's description, and the entry of the seal secret.
func (a *request) admit(ctx context.Context, who func(*http.Request, *fsm.View) Caller) error {
	if a.node.Sealed() != nil {
		switch a.route.Name {
		case api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.ClusterStatus, api.SecretSeal:
		default:
			return a.node.Sealed()
		}
	}
	if a.caller.Role == api.Anyone && !a.route.May(api.Anyone) && a.caller.Fingerprint != (dkek.Fingerprint{}) {
		if err := a.lookAgain(ctx, who); err != nil {
			return err
		}
	}
	switch {
	case a.route.May(a.caller.Role):
		return nil
	case a.caller.Role != api.Anyone:
		return &api.Error{Code: api.CodeForbidden, Message: string(a.caller.Role) + " " + a.caller.Name + " may not ask for " + a.route.Name,
			Hint: mayHint(a.route)}
	case a.caller.Fingerprint == dkek.Fingerprint{}:
		return &api.Error{Code: api.CodeUnauthenticated, Message: "this needs a client key", Hint: "show the key of an operator or client in the TLS handshake"}
	}
	return &api.Error{Code: api.CodeForbidden, Message: "the key " + a.caller.Fingerprint.String() + " belongs to no client or operator here",
		Hint: "an operator lets it in: nodectl client add, also again after client remove"}
}

// lookAgain looks for an unknown caller in the newest state: this node may have been started a
// moment ago, and not have caught up yet. It asks for one caller at a time, so that strangers
// cannot make the node send many questions to its leader at once. The others wait for their
// turn. A caller that the state knows by then goes on without a question.
func (a *request) lookAgain(ctx context.Context, who func(*http.Request, *fsm.View) Caller) error {
	if a.node.Joined.Load() == nil {
		return a.node.Outside()
	}
	unknown := fmt.Errorf("%w: this node has yet to catch up, and does not know the key %s", replog.ErrNoLeader, a.caller.Fingerprint)
	waiting, cancel := context.WithTimeout(ctx, a.node.Stretch(2*local.ReadPatience))
	defer cancel()
	if a.server.unknown.Take(waiting) != nil {
		return unknown
	}
	defer a.server.unknown.Give()
	if known := who(a.http, a.node.View()); known.Role != api.Anyone {
		a.view, a.caller = a.node.View(), known
		return nil
	}
	if err := a.look(ctx); err != nil {
		return err
	}
	if a.caller = who(a.http, a.view); a.caller.Role == api.Anyone && !a.fresh {
		return a.readAsPinned(unknown)
	}
	return nil
}

// readAsPinned gives an operator whom this node has pinned an auditor's rights while the node
// has no state, as after a start without a quorum. Without them the operator could not find out
// what is wrong. There are no further rights, as the pins may be old.
func (a *request) readAsPinned(unknown error) error {
	if _, known := a.view.Cluster(); known || !a.route.May(api.Auditor) {
		return unknown
	}
	operator, ok := a.server.pins.Set().Find(a.caller.Fingerprint)
	if !ok {
		return unknown
	}
	a.caller.Role, a.caller.Name = api.Auditor, operator.Name
	return nil
}

func mayHint(route api.Route) string {
	if route.May(api.Socket) && !route.May(api.Operator) {
		return "ask on the node itself, over its unix socket: --addr unix:/path"
	}
	return hints.Of(api.CodeForbidden)
}

// whoAmI says what the cluster knows about the caller.
func whoAmI(a *request) api.Identity {
	id := api.Identity{Role: a.caller.Role, Name: a.caller.Name}
	if a.caller.Role != api.Socket {
		id.Fingerprint = a.caller.Fingerprint.String()
	}
	if a.caller.client != nil {
		id.Prefixes, id.Verbs = a.caller.client.Prefixes, verbsToWire(a.caller.client.Verbs)
	}
	return id
}

// mayUse returns an error if the caller may not do this with a key of this name. A route's verb
// is the fsm verb of the same name.
func (a *request) mayUse(verb fsm.Verbs, name string) error {
	return a.view.May(a.caller.Fingerprint, verb, name)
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
