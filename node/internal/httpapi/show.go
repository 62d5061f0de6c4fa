package httpapi

import (
	"context"
	"iter"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// ShowKey returns a key from the newest state that is available.
func (s *Server) ShowKey(ctx context.Context, ref string) (api.Key, error) {
	r := &request{server: s, node: s.node}
	if err := r.refreshView(ctx); err != nil {
		return api.Key{}, err
	}
	key, _, err := keys.FindVersion(r.view, ref)
	if err != nil {
		return api.Key{}, operr.Wrap(r.confirmed(err), "show key")
	}
	return r.keyToWire(key), nil
}

// ShowKeys yields the keys whose names begin with prefix, from the newest state that is
// available.
func (s *Server) ShowKeys(ctx context.Context, prefix string) (iter.Seq[api.Key], error) {
	r := &request{server: s, node: s.node}
	if err := r.refreshView(ctx); err != nil {
		return nil, err
	}
	count := 0
	for range r.view.Keys(prefix, "") {
		count++
		break
	}
	if err := r.confirmed(r.listed(count, "such keys")); err != nil {
		return nil, err
	}
	return func(yield func(api.Key) bool) {
		for key := range r.view.Keys(prefix, "") {
			if !yield(r.keyToWire(key)) {
				return
			}
		}
	}, nil
}
