package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// showSuccessions returns the signed node key rotations of the current members. It requires no authentication:
// a client that knows only old node keys must verify the rotations before it trusts this node or presents its own key.
func showSuccessions(_ context.Context, r *request) (api.Successions, error) {
	view, steps := r.node.View(), []api.Succession{}
	public := map[dkek.NodeID][]byte{}
	for c := range view.MemberChanges(0) {
		if _, ok := view.Member(c.Node); !ok {
			continue
		}
		if old := public[c.Node]; c.Action == fsm.MemberChangeRotate && c.Signed != nil && old != nil {
			steps = append(steps,
				api.Succession{Node: c.Node.String(), Old: old, New: c.Public, Signature: c.Signed.Signature})
		}
		public[c.Node] = c.Public
	}
	return api.Successions{Steps: steps}, nil
}
