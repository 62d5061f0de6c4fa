package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// showSuccessions answers everybody: a client that knows only former keys has to check the answer
// before it can trust this node, and before it shows its own key.
func showSuccessions(_ context.Context, r *request) (api.Successions, error) {
	view, steps := r.node.View(), []api.Succession{}
	public := map[dkek.NodeID][]byte{}
	for c := range view.MemberChanges(0) {
		if _, ok := view.Member(c.Node); !ok {
			continue
		}
		if old := public[c.Node]; c.Action == fsm.MemberChangeRotate && c.Signed != nil && old != nil {
			steps = append(steps, api.Succession{Node: c.Node.String(), Old: old, New: c.Public, Signature: c.Signed.Signature})
		}
		public[c.Node] = c.Public
	}
	return api.Successions{Steps: steps}, nil
}
