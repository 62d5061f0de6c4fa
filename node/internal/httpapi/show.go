package httpapi

import (
	"context"
	"iter"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// ShowKey returns a key from the newest state that is available.
func (f *Server) ShowKey(ctx context.Context, ref string) (api.Key, error) {
	a := &request{server: f, node: f.node}
	if err := a.look(ctx); err != nil {
		return api.Key{}, err
	}
	key, _, err := keys.FindVersion(a.view, ref)
	if err != nil {
		return api.Key{}, operr.Wrap(a.confirmed(err), "show key")
	}
	return a.keyToWire(key), nil
}

// ShowKeys yields the keys whose names begin with prefix, from the newest state that is
// available.
func (f *Server) ShowKeys(ctx context.Context, prefix string) (iter.Seq[api.Key], error) {
	a := &request{server: f, node: f.node}
	if err := a.look(ctx); err != nil {
		return nil, err
	}
	count := 0
	for range a.view.Keys(prefix, "") {
		count++
		break
	}
	if err := a.confirmed(a.listed(count, "such keys")); err != nil {
		return nil, err
	}
	return func(yield func(api.Key) bool) {
		for key := range a.view.Keys(prefix, "") {
			if !yield(a.keyToWire(key)) {
				return
			}
		}
	}, nil
}
