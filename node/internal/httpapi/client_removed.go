package httpapi

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

func listRemovedClients(ctx context.Context, r *request) (api.RemovedClients, error) {
	list := api.RemovedClients{Clients: []api.RemovedClient{}}
	if err := r.refreshView(ctx); err != nil {
		return list, err
	}
	for _, c := range r.view.RemovedClients() {
		list.Clients = append(list.Clients, api.RemovedClient{Name: c.Name, Fingerprint: c.Fingerprint.String()})
	}
	return list, r.rejectUnconfirmedEmpty(len(list.Clients), "removed clients")
}

// checkTokenNotRemoved refuses to add a token that was removed, since it may have been stolen. The check is here and
// not in the state machine, so that it protects a cluster at every command version.
func (r *request) checkTokenNotRemoved(ctx context.Context, add *fsm.ClientAdd) error {
	view, err := r.node.BatchedLatestView(ctx) // a follower may not have applied the removal yet
	if err != nil {
		return err
	}
	hasToken := func(c *fsm.RemovedClient) bool { return c.Fingerprint == add.Fingerprint }
	if !slices.ContainsFunc(view.RemovedClients(), hasToken) {
		return nil
	}
	return &api.Error{
		Code: api.CodeNotAllowed, Cause: api.CauseTokenRemoved,
		Message: fmt.Sprintf("the token of client %s was removed, and may have been stolen", add.Name),
		Hint:    hints.For(cause.TokenRemoved, add.Name),
	}
}
