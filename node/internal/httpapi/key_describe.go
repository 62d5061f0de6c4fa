package httpapi

import (
	"context"
	"iter"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// DescribeKey describes a key for an in-process caller, using the newest state that is available.
func (s *Server) DescribeKey(ctx context.Context, ref string) (api.Key, error) {
	r := &request{server: s, node: s.node}
	if err := r.refreshView(ctx); err != nil {
		return api.Key{}, err
	}
	key, version, err := s.keys.Get(r.view, s.node.SelfCaller(), ref)
	if err != nil {
		return api.Key{}, operr.Wrap(r.wrapIfUnconfirmed(err), "show key")
	}
	return r.keyToWire(key, version.N), nil
}

// ListKeys returns an iterator over the keys that match q, using the newest state that is available.
// It ignores q.Limit.
func (s *Server) ListKeys(ctx context.Context, q api.KeyListQuery) (iter.Seq[api.Key], error) {
	r := &request{server: s, node: s.node}
	if err := r.refreshView(ctx); err != nil {
		return nil, err
	}
	q.Limit = 1 // affects only the call of List below
	filter, err := parseKeyFilter(q)
	if err != nil {
		return nil, err
	}
	caller := s.node.SelfCaller()
	// List is called only for its error: it rejects an empty result from a state that may be stale.
	if _, _, err := s.keys.List(r.view, r.refreshErr, caller, filter); err != nil {
		return nil, err
	}
	return func(yield func(api.Key) bool) {
		for key := range s.keys.Visible(r.view, caller, filter) {
			if !yield(r.keyToWire(key, 0 /* includeVersion: none */)) {
				return
			}
		}
	}, nil
}
