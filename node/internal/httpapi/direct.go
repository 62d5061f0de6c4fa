package httpapi

import (
	"context"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Direct calls endpoints in process, for one request that the Transit port has authenticated. Its errors are of type
// *api.Error.
type Direct struct {
	Server *Server
	Client *fsm.Client
	Origin local.Origin
	// Workload is that of the request's session, if the client is a login.
	Workload fsm.Workload

	refused atomic.Bool // a call has failed, so KeyToUse is only asked for the explanation
}

// emptyHTTPRequest is the HTTP request of every direct call. It is only read.
var emptyHTTPRequest http.Request

// identifyCaller looks only among the clients, and gives no other role than user.
func (d *Direct) identifyCaller(_ *http.Request, view *fsm.View) Caller {
	client, ok := view.Client(d.Client.Fingerprint)
	if !ok || client.Auth != d.Client.Auth {
		return Caller{Role: api.Anyone, Fingerprint: d.Client.Fingerprint}
	}
	return Caller{Role: api.User, Fingerprint: client.Fingerprint, Name: client.Name,
		client: client, workload: d.Workload}
}

// Call is Answer without HTTP and JSON. query has the route's type of request, and answer points to its type of
// response. age is that of the state, as in the header of an answer.
func (d *Direct) Call(ctx context.Context, route string, query, response any) (age float64, err error) {
	s, started := d.Server, time.Now()
	callCtx := newRequestContext(local.WithOrigin(ctx, &d.Origin), started.Add(requestTimeout))
	defer callCtx.close()
	e := s.named[route]
	r := &request{server: s, node: s.node, route: e.route, http: &emptyHTTPRequest, who: d.identifyCaller, view: s.node.View()}
	r.caller = d.identifyCaller(nil, r.view)
	if e.route.Changes {
		r.id = local.NewRequestID()
	}
	if err = r.authorise(callCtx); err != nil {
		r.noteRefusal(callCtx, err)
	} else {
		err = r.confirmed(e.call(callCtx, r, query, response))
	}
	if err != nil {
		d.refused.Store(true)
		apiErr := s.TranslateAndLogError(err)
		s.Metrics.answered(route, string(apiErr.Code), time.Since(started))
		return 0, apiErr
	}
	s.Metrics.answered(route, "", time.Since(started))
	return r.ageOf(), nil
}

// SeemsFree reports whether, by this node's state, the client could create a key of this name now.
func (d *Direct) SeemsFree(name string) bool {
	n := d.Server.node
	_, exists := n.View().Key(name)
	return !exists && n.HasQuorum() && n.Authorise(n.View(), d.caller(), fsm.Create, name) == nil
}

func (d *Direct) caller() local.Caller {
	return local.Caller{Kind: local.CallerClient, Fingerprint: d.Client.Fingerprint, Name: d.Client.Name,
		Workload: d.Workload}
}

// KeyToUse is keys.Keys.LookUpForOperation. The key has only the fields that a use depends on. A refusal is recorded as that
// of the use, which will not follow.
func (d *Direct) KeyToUse(ctx context.Context, ref string, verb api.Verb) (api.Key, error) {
	s := d.Server
	permission, err := verbsFromWire([]api.Verb{verb})
	if err != nil {
		return api.Key{}, s.TranslateAndLogError(err)
	}
	caller := d.caller()
	key, versions, err := s.keys.LookUpForOperation(ctx, caller, ref, permission)
	if err != nil {
		if name, number, _ := keys.SplitVersion(ref); !d.refused.Swap(true) && s.node.AuditErr() == nil {
			s.keys.OperationLog.Record(ctx, caller, nil, name, number, permission, err)
			_, err = s.keys.AuditResult(local.WithOrigin(ctx, &d.Origin), caller, nil, name, number, permission, keys.OperationResult{}, err)
		}
		return api.Key{}, s.TranslateAndLogError(err)
	}
	wire := api.Key{Name: key.Name, Type: string(key.Type), Usage: verbsToWire(key.Usage), Newest: uint32(key.Newest)}
	wire.Labels = make(map[string]string, len(key.Labels))
	for _, l := range key.Labels {
		wire.Labels[l.Key] = l.Value
	}
	for _, client := range key.Policy.Clients {
		wire.Clients = append(wire.Clients, client.String())
	}
	for _, v := range versions {
		wire.Versions = append(wire.Versions,
			api.KeyVersion{Number: uint32(v.N), State: versionState(v.State), Public: v.Material.Public})
	}
	return wire, nil
}
