package httpapi

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// setClient changes a client's permissions, limits, expiry or login, and returns the client as it was
// before and after the change.
func setClient(ctx context.Context, r *request, q *api.ClientSetRequest) (api.ClientChange, error) {
	body, err := clientSetFromWire(q)
	if err != nil {
		return api.ClientChange{}, err
	}
	before, err := r.findClient(ctx, q.Client)
	if err != nil {
		return api.ClientChange{}, err
	}
	if body.Limits, err = inlineLimitsFromWire(q.Limits); err != nil {
		return api.ClientChange{}, err
	}

	body.Fingerprint = before.Fingerprint
	if err := r.propose(ctx, body); err != nil {
		return api.ClientChange{}, err
	}
	// propose has reloaded r.view, which now includes the change.
	after, ok := r.view.Client(before.Fingerprint)
	if !ok {
		return api.ClientChange{}, errClientRemovedSince
	}
	at := newLogTimes(r.view)
	return api.ClientChange{Before: r.clientToWire(before, at), After: r.clientToWire(after, at),
		AuditPending: r.auditPending}, nil
}

// clientSetFromWire converts q to a command, and rejects a request that specifies no change. The caller
// must set the command's Fingerprint and Limits.
func clientSetFromWire(q *api.ClientSetRequest) (body *fsm.ClientSet, err error) {
	sortedSet := func(prefixes []string) []string { return slices.Compact(slices.Sorted(slices.Values(prefixes))) }
	body = &fsm.ClientSet{Prefixes: sortedSet(q.Prefixes), AddPrefixes: sortedSet(q.AddPrefixes),
		RemovePrefixes: sortedSet(q.RemovePrefixes)}
	body.Forever = q.Forever
	if body.Ends, body.ValidFor, err = expiryFromWire(q.EndsAt, q.ValidForSeconds); err != nil {
		return nil, err
	}
	body.Login = (*fsm.LoginChange)(q.Login)
	if q.Login != nil {
		if err := checkIssuerKeys(q.Login.Keys); err != nil {
			return nil, err
		}
	}

	changesPrefixes := len(q.Prefixes)+len(q.AddPrefixes)+len(q.RemovePrefixes) > 0
	changesVerbs := len(q.Verbs)+len(q.AddVerbs)+len(q.RemoveVerbs) > 0
	changesAccess := changesPrefixes || changesVerbs || len(q.Limits) > 0
	if q.Login == nil && !changesAccess && !body.ChangesExpiry() {
		return nil, local.Malformed("nothing to change: specify prefixes, verbs, limits, a login or an expiry")
	}

	if body.Verbs, err = verbsFromWire(q.Verbs); err != nil {
		return nil, err
	}
	if body.AddVerbs, err = verbsFromWire(q.AddVerbs); err != nil {
		return nil, err
	}
	body.RemoveVerbs, err = verbsFromWire(q.RemoveVerbs)
	return body, err
}
