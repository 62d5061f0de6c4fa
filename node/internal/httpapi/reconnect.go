package httpapi

import (
	"context"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// reconnect contacts the given addresses concurrently, to find members that have moved. The response shows,
// for each address, the member that was found or the error.
func reconnect(ctx context.Context, r *request, q *api.ReconnectRequest) (api.ReconnectResponse, error) {
	if len(q.Addresses) == 0 || len(q.Addresses) > fsm.MaxVoters+fsm.MaxNonvoters {
		return api.ReconnectResponse{}, local.Malformed("specify 1 to %d addresses", fsm.MaxVoters+fsm.MaxNonvoters)
	}
	for _, addr := range q.Addresses {
		if err := fsm.ValidateAddress(addr); err != nil {
			return api.ReconnectResponse{}, local.Malformed("%v", err)
		}
	}
	// A member that is still starting can already reconnect, because it begins to exchange addresses with the
	// other members before it opens its Raft log.
	if !r.node.IsMember() && r.server.parts.Members.AddressExchange.Load() == nil {
		return api.ReconnectResponse{}, r.node.NotJoinedError()
	}

	results := make([]api.ReconnectAnswer, len(q.Addresses))
	var wg sync.WaitGroup
	for i, addr := range q.Addresses {
		wg.Go(func() {
			results[i].Address = addr
			id, err := r.server.parts.Members.Reconnect(ctx, addr)
			if err != nil {
				results[i].Error = api.Plain(err.Error())
				return
			}
			results[i].Node = id.String()
			if m, ok := r.node.View().Member(id); ok {
				results[i].Name = m.Name
			}
		})
	}
	wg.Wait()
	return api.ReconnectResponse{Answers: results}, nil
}
