package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// limitClient sets a limit on how often, or during which hours, a client may use keys.
func limitClient(ctx context.Context, r *request, q *api.ClientLimitRequest) (api.Client, error) {
	wire := q.Limit
	if wire.Count < 0 || wire.PerSeconds < 0 || (wire.Count == 0 && wire.Hours == nil) {
		return api.Client{}, local.Malformed("a limit requires a rate (count and per_seconds above 0), hours, or both")
	}
	newLimit, err := limitFromWire(wire)
	if err != nil {
		return api.Client{}, err
	}
	return r.setLimit(ctx, q.Client, newLimit)
}

// limitFromWire converts a limit from its API form. The state machine checks the ranges of the count and
// the period: a negative number wraps around here, and is rejected there as too large.
func limitFromWire(l api.Limit) (fsm.UseLimit, error) {
	hours, err := limit.HoursFromWire(l.Hours)
	return fsm.UseLimit{Keys: l.Keys, Count: uint64(l.Count), Seconds: uint64(l.PerSeconds), Hours: hours}, err
}

// inlineLimitsFromWire converts the limits of a request that also sets a client's permissions.
func inlineLimitsFromWire(wire []api.Limit) (limits []fsm.UseLimit, err error) {
	if len(wire) == 0 {
		return nil, nil
	} else if len(wire) > 2*fsm.MaxUseLimits { // enough to remove every limit and add a full set of new ones
		return nil, local.Malformed("limits must have at most %d entries", 2*fsm.MaxUseLimits)
	}
	limits = make([]fsm.UseLimit, len(wire))
	for i, l := range wire {
		if limits[i], err = limitFromWire(l); err != nil {
			return nil, err
		}
	}
	return limits, nil
}

func unlimitClient(ctx context.Context, r *request, q *api.ClientUnlimitRequest) (api.Client, error) {
	return r.setLimit(ctx, q.Client, fsm.UseLimit{Keys: q.Keys})
}

// setLimit proposes a limit for a client and returns the updated client. A newLimit in which only Keys is
// set removes the limit for those keys.
func (r *request) setLimit(ctx context.Context, name string, newLimit fsm.UseLimit) (api.Client, error) {
	client, err := r.findClient(ctx, name)
	if err != nil {
		return api.Client{}, err
	}
	if err := r.propose(ctx, &fsm.ClientLimit{Fingerprint: client.Fingerprint, Limit: newLimit}); err != nil {
		return api.Client{}, err
	}
	// propose has reloaded r.view. It has also set r.auditPending if a required audit sink has not received the
	// record of the change yet.
	client, ok := r.view.Client(client.Fingerprint)
	if !ok {
		return api.Client{}, errClientRemovedSince
	}
	wire := r.clientToWire(client, newLogTimes(r.view))
	wire.AuditPending = r.auditPending
	return wire, nil
}

// withLimitRequest returns a context that groups the key operations of this request, so that they are charged to
// the client's limits together, and only once. inputs lists the inputs of a batch of signatures, and is otherwise nil.
func (r *request) withLimitRequest(ctx context.Context, inputs [][]byte) context.Context {
	if r.caller.client == nil || len(r.caller.client.Limits) == 0 {
		return ctx
	}
	return limit.WithRequest(ctx, &limit.Request{IsRetry: r.http.Header.Get(api.HeaderRepeated) != "", Inputs: inputs})
}
