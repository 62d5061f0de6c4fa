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

// A Direct calls API endpoints in process, on behalf of one request that the Vault-compatible Transit
// port has authenticated. Its errors are of type [*api.Error].
type Direct struct {
	Server *Server
	Client *fsm.Client  // the client as which the request was authenticated
	Origin local.Origin // the request's remote host and authentication method, for audit records
	// Workload identifies the calling program if Client is a login, that is, a client that authenticates
	// with a JWT and that several programs can share.
	Workload fsm.Workload

	// refused is set once Call or KeyToUse has failed. The Transit port may then look up the key to explain
	// the failure, and the same request must not be audited as refused a second time.
	refused atomic.Bool
}

// emptyHTTPRequest stands in for the HTTP request in every direct call. It must not be modified.
var emptyHTTPRequest http.Request

// identifyCaller looks up d.Client in view, and returns a caller with the role api.User, never any higher role.
// If the client has been removed, or now has another authentication method, the role is api.Anyone.
func (d *Direct) identifyCaller(_ *http.Request, view *fsm.View) Caller {
	client, ok := view.Client(d.Client.Fingerprint)
	if !ok || client.Auth != d.Client.Auth {
		return Caller{Role: api.Anyone, Fingerprint: d.Client.Fingerprint}
	}
	return Caller{Role: api.User, Fingerprint: client.Fingerprint, Name: client.Name,
		client: client, workload: d.Workload}
}

// Call is like [Server.HandleRequest], but without HTTP and JSON. query must have the route's request
// type, and response must point to its response type.
//
// The result age is how stale, in seconds, this node's copy of the replicated state may be.
func (d *Direct) Call(ctx context.Context, route string, query, response any) (age float64, err error) {
	s, started := d.Server, time.Now()
	callCtx := newRequestContext(local.WithOrigin(ctx, &d.Origin), started.Add(requestTimeout))
	defer callCtx.close()

	handler := s.routesByName[route]
	r := &request{server: s, node: s.node, route: handler.route, http: &emptyHTTPRequest, identify: d.identifyCaller,
		view: s.node.View()}
	r.caller = d.identifyCaller(nil, r.view)
	if handler.route.Changes {
		r.id = local.NewRequestID()
	}

	fail := func(err error) error {
		d.refused.Store(true)
		apiErr := s.TranslateAndLogError(err)
		s.Metrics.observeRequest(route, string(apiErr.Code), time.Since(started))
		return apiErr
	}
	if err := r.authorise(callCtx); err != nil {
		r.recordRefusal(callCtx, err)
		return 0, fail(err)
	}
	callErr := handler.call(callCtx, r, query, response)
	// A refusal that is based on a possibly stale state becomes a retryable error.
	if err := r.wrapIfUnconfirmed(callErr); err != nil {
		return 0, fail(err)
	}
	s.Metrics.observeRequest(route, "" /* error code */, time.Since(started))
	return r.stateAge(), nil
}

// SeemsFree reports whether the client could create a key with the given name now: the name is unused,
// the node has a quorum, and the client has permission. It uses the local state, which may be stale.
func (d *Direct) SeemsFree(name string) bool {
	n := d.Server.node
	_, exists := n.View().Key(name)
	return !exists && n.HasQuorum() && n.Authorise(n.View(), d.caller(), fsm.Create, name) == nil
}

// HasCommandVersion reports whether this node's state has the given command version or a later one.
func (d *Direct) HasCommandVersion(version uint64) bool {
	return d.Server.node.View().CommandVersion() >= version
}

func (d *Direct) caller() local.Caller {
	return local.Caller{Kind: local.CallerClient, Fingerprint: d.Client.Fingerprint, Name: d.Client.Name,
		Workload: d.Workload}
}

// KeyToUse looks up the key ref (NAME or NAME@VERSION) for the operation verb, using
// [keys.Keys.LookUpForOperation]. The result has only the fields on which an operation depends.
//
// If the lookup fails, the operation will not be attempted, so KeyToUse records the failure as that of
// the operation. It records nothing if an earlier call has failed or auditing is unavailable.
func (d *Direct) KeyToUse(ctx context.Context, ref string, verb api.Verb) (api.Key, error) {
	s := d.Server
	permission, err := verbsFromWire([]api.Verb{verb})
	if err != nil {
		return api.Key{}, s.TranslateAndLogError(err)
	}
	caller := d.caller()
	key, versions, err := s.keys.LookUpForOperation(ctx, caller, ref, permission)
	if err != nil {
		name, version, _ := keys.SplitVersion(ref)
		alreadyRefused := d.refused.Swap(true)
		if !alreadyRefused && s.node.AuditErr() == nil {
			s.keys.OperationLog.Record(ctx, caller, nil /* forwardedBy */, name, version, permission, err)
			// If the audit record cannot be written, that failure replaces err.
			auditCtx := local.WithOrigin(ctx, &d.Origin)
			_, err = s.keys.AuditResult(auditCtx, caller, nil /* forwardedBy */, name, version, permission,
				keys.OperationResult{}, err)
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
			api.KeyVersion{Number: uint32(v.N), State: versionStateToWire(v.State), Public: v.Material.Public})
	}
	return wire, nil
}
