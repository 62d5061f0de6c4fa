package httpapi

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/impliedverbs"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file adds the warnings of package impliedverbs to the status, and to the responses about clients, keys and
// ceremonies.

func (s *Server) impliedVerbWarnings(w *warnings, view *fsm.View) {
	for _, text := range impliedverbs.ForClients(view, view.Clients(), s.node.CurrentLogTime(view)) {
		w.addCause(api.TopicWeakness, api.CauseImpliedVerb, "%s", text)
	}
}

// clientWithWarnings is like [request.clientToWire], and also sets the warnings about the client's verbs.
func (r *request) clientWithWarnings(c *fsm.Client, times *logTimes) api.Client {
	wire := r.clientToWire(c, times)
	wire.Warnings = impliedverbs.ForClients(r.view, slices.Values([]*fsm.Client{c}), r.node.CurrentLogTime(r.view))
	return wire
}

// keyWithWarnings is like [request.keyToWire], and also sets the warnings about the key's clients. Only an operator
// receives them, because they reveal the names and permissions of other clients.
func (r *request) keyWithWarnings(key *fsm.Key, includeVersion uint64) api.Key {
	wire := r.keyToWire(key, includeVersion)
	if r.caller.Role == api.Operator && !r.view.KeyDeleted(key) {
		wire.Warnings = impliedverbs.ForKeys([]*fsm.Key{key}, r.view.Clients(), r.node.CurrentLogTime(r.view))
	}
	return wire
}

// impliedByCeremony returns the warnings that would apply if a ceremony that changes a client's permissions or a key's
// client list were approved. It returns nil for any other ceremony, and for one that no longer awaits approval.
func (s *Server) impliedByCeremony(view *fsm.View, c *fsm.Ceremony, req *fsm.CeremonyRequest) []string {
	now := s.node.CurrentLogTime(view)
	switch {
	case c.Outcome != fsm.OutcomeOpen || c.Approved != 0:
	case req.Permit != nil && req.Permit.Client != nil:
		p := req.Permit.Client
		client := &fsm.Client{
			Name: p.Name, Fingerprint: p.Fingerprint, Prefixes: p.Prefixes, Verbs: p.Verbs, Auth: p.Auth, Ends: p.Ends,
		}
		return impliedverbs.ForClients(view, slices.Values([]*fsm.Client{client}), now)
	case req.KeyPolicy != nil:
		if key, ok := view.Key(req.KeyPolicy.Name); ok {
			changed := *key
			changed.Policy = req.KeyPolicy.After
			return impliedverbs.ForKeys([]*fsm.Key{&changed}, view.Clients(), now)
		}
	}
	return nil
}
