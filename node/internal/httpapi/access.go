package httpapi

import (
	"context"
	"math"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// accessEndpoints returns the endpoints for operators, clients, the policy and the audit log.
func accessEndpoints() map[string]endpoint {
	return map[string]endpoint{
		api.OperatorList:   withoutBody(listOperators),
		api.OperatorChain:  withBody(showOperatorChain),
		api.OperatorMade:   withBody(listChangesByOperator),
		api.OperatorAccept: withBody(acceptChange),
		api.PolicyShow:     withoutBody(showPolicy),
		api.ClientList:     withoutBody(listClients),
		api.ClientRemoved:  withoutBody(listRemovedClients),
		api.ClientAdd:      withBody(addClient),
		api.ClientSet:      withBody(setClient),
		api.ClientRemove:   withBody(removeClient),
		api.ClientLimit:    withBody(limitClient),
		api.ClientUnlimit:  withBody(unlimitClient),
		api.AuditList:      withBody(listAudit),
	}
}

// listOperators returns the pinned operators, which this node has verified and stored locally. It first updates them
// from the replicated state if possible.
func listOperators(ctx context.Context, r *request) (api.OperatorSet, error) {
	if err := r.refreshAnyView(ctx); err == nil {
		r.server.pins.Sync(r.view)
	}
	return r.server.pinnedOperators(), nil
}

func showPolicy(ctx context.Context, r *request) (api.Policy, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Policy{}, err
	}
	return r.policy()
}

// ClusterAndPinnedOperators returns the members in this node's state, and the operators that it has pinned.
func (s *Server) ClusterAndPinnedOperators() (api.Cluster, api.OperatorSet) {
	return s.clusterInfo(s.node.View()), s.pinnedOperators()
}

// pinnedOperators returns the operator set that this node has verified and stored locally, which may differ
// from the one in the replicated state. The set is empty while the node is sealed.
func (s *Server) pinnedOperators() api.OperatorSet {
	wire := api.OperatorSet{Operators: []api.OperatorKey{}}
	if s.node.SealedErr() != nil {
		return wire
	}
	set := s.pins.Current()
	wire.Number, wire.Digest, wire.Approvals = set.Number, set.Digest().String(), set.Approvals
	for _, o := range set.Operators {
		wire.Operators = append(wire.Operators,
			api.OperatorKey{Name: o.Name, Public: o.Public, Fingerprint: o.Fingerprint().String()})
	}
	return wire
}

// firstSignedSet is the number of the first operator set that results from a signed change. Set 1 is unsigned,
// and must be pinned manually.
const firstSignedSet = 2

// showOperatorChain returns a page of the signed changes of the operator set that follow set number q.After.
// Each record has the encoded ceremony request (Open) and its approvals, so that the caller can verify the change.
func showOperatorChain(ctx context.Context, r *request, q *api.ChainQuery) (api.GovernChain, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.GovernChain{}, err
	}
	chain := api.GovernChain{Records: []api.GovernRecord{}}
	if cluster, ok := r.view.Cluster(); ok {
		chain.Digest, chain.Incarnation = cluster.Operators.Digest().String(), cluster.Incarnation
	}
	if q.After == math.MaxUint64 {
		return chain, nil // q.After+1 would overflow
	}
	for record := range r.view.OperatorChanges(max(q.After+1, firstSignedSet)) {
		wire := api.GovernRecord{Number: record.Number, Open: record.Open, Approvals: approvalsToWire(record.Approvals)}
		chain.Records = append(chain.Records, wire)
		if len(chain.Records) == api.MaxPage {
			break
		}
	}
	return chain, nil
}

func approvalsToWire(approvals []fsm.Approval) (wire []api.Approval) {
	for _, a := range approvals {
		wire = append(wire, api.Approval{Operator: a.Operator.String(), Signature: a.Signature})
	}
	return wire
}

// listClients returns the clients, sorted by name. An empty list is an error unless a quorum has confirmed that this
// node's state is current, so that the caller does not wrongly conclude that there are no clients.
func listClients(ctx context.Context, r *request) (api.Clients, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.Clients{}, err
	}
	clients, times := []api.Client{}, newLogTimes(r.view)
	for c := range r.view.Clients() {
		clients = append(clients, r.clientToWire(c, times))
	}
	slices.SortFunc(clients, func(x, y api.Client) int { return strings.Compare(x.Name, y.Name) })
	return api.Clients{Clients: clients}, r.rejectUnconfirmedEmpty(len(clients), "clients")
}

// clientToWire converts c to its API form, including who added it, who last extended its access, and the current
// usage of its limits. times converts a log index to the time of that entry.
func (r *request) clientToWire(c *fsm.Client, times *logTimes) api.Client {
	wire := apiform.Client(c)
	wire.Added, wire.Granted = attributionToWire(r.view, c.Acts.Added), attributionToWire(r.view, c.Acts.Granted)
	wire.AddedAt = times.at(c.Index)
	wire.Ended = c.Expired(r.node.ExpiryTime(r.view))
	for i := range c.Limits {
		wire.Limits[i].Used = int64(r.server.keys.Limits.Usage(c, &c.Limits[i]))
	}
	return wire
}

// addClient adds a client and returns it. A client token that was removed may have been stolen, so adding it
// again requires q.Revive.
func addClient(ctx context.Context, r *request, q *api.ClientAddRequest) (api.Client, error) {
	body, err := clientAddFromWire(q)
	if err != nil {
		return api.Client{}, err
	}

	if err := safety.CheckLoginOwner(body.Login); err != nil {
		return api.Client{}, &api.Error{Code: api.CodeBadRequest, Message: err.Error(),
			Hint: "without one, strangers can get a matching JWT; see docs/reference/access.md#logins"}
	}
	if body.Auth == fsm.AuthToken && !q.Revive {
		if err := r.checkTokenNotRemoved(ctx, body); err != nil {
			return api.Client{}, err
		}
	}
	if err := r.propose(ctx, body); err != nil {
		return api.Client{}, err
	}
	client, ok := r.view.Client(body.Fingerprint)
	if !ok {
		return api.Client{}, errClientRemovedSince
	}
	return r.clientToWire(client, newLogTimes(r.view)), nil
}

var errClientRemovedSince = cause.Overtaken.Wrap(
	local.NotFound("the change was applied, but another request has removed the client since"))

// clientAddFromWire converts q to a command.
func clientAddFromWire(q *api.ClientAddRequest) (*fsm.ClientAdd, error) {
	verbs, err := verbsFromWire(q.Verbs)
	if err != nil {
		return nil, err
	}
	fingerprint, err := newClientFingerprint(q)
	if err != nil {
		return nil, err
	}
	body := &fsm.ClientAdd{
		Name: q.Name, Fingerprint: fingerprint, Role: fsm.Role(q.Role),
		Prefixes: slices.Compact(slices.Sorted(slices.Values(q.Prefixes))), Verbs: verbs,
		Auth: fsm.ClientAuth(q.Auth), Login: (*fsm.LoginBinding)(q.Login),
	}
	if body.Ends, body.ValidFor, err = expiryFromWire(q.EndsAt, q.ValidForSeconds); err != nil {
		return nil, err
	}
	if body.Limits, err = inlineLimitsFromWire(q.Limits); err != nil {
		return nil, err
	}
	if q.Role == api.Approver {
		body.Public = q.Public
	}
	return body, nil
}

func removeClient(ctx context.Context, r *request, q *api.ClientRemoveRequest) (api.Ack, error) {
	c, err := r.findClient(ctx, q.Client)
	if err != nil {
		return api.Ack{}, err
	}
	if err := r.propose(ctx, &fsm.ClientRemove{Fingerprint: c.Fingerprint}); err != nil {
		return api.Ack{}, err
	}
	return api.Ack{Index: r.view.Index()}, nil
}

// findClient refreshes the view and finds a client by its name or its fingerprint.
func (r *request) findClient(ctx context.Context, name string) (*fsm.Client, error) {
	if err := r.refreshView(ctx); err != nil {
		return nil, err
	}
	for c := range r.view.Clients() {
		if c.Name == name || c.Fingerprint.String() == name {
			return c, nil
		}
	}
	return nil, &api.Error{Code: api.CodeNotFound, Message: "no client matches " + local.QuoteInput(name),
		Hint: hints.For(cause.UnknownClient)}
}

// listAudit returns a page of audit records. Recent records come from the replicated state, and those that
// have been pruned from it come from this node's files.
func listAudit(ctx context.Context, r *request, q *api.AuditQuery) (api.Audit, error) {
	limit, err := local.ResolvePageLimit(q.Limit)
	if err != nil {
		return api.Audit{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Audit{}, err
	}
	filter, err := audit.ParseFilter(r.view, q)
	if err != nil {
		return api.Audit{}, err
	}
	q.Limit = limit
	return r.server.audit.Search(r.view, q, filter), nil
}
