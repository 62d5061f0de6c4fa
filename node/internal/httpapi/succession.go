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
	view := r.node.View()
	steps := []api.Succession{}
	latestKeys := map[dkek.NodeID][]byte{}      // each member's public key after the changes visited so far
	for change := range view.MemberChanges(0) { // all retained changes, oldest first
		if _, ok := view.Member(change.Node); !ok {
			continue
		}
		oldKey := latestKeys[change.Node] // nil if no earlier change of the member is retained
		if change.Action == fsm.MemberChangeRotate && change.Signed != nil && oldKey != nil {
			steps = append(steps, api.Succession{
				Node: change.Node.String(), Old: oldKey, New: change.Public, Signature: change.Signed.Signature,
			})
		}
		latestKeys[change.Node] = change.Public
	}
	return api.Successions{Steps: steps}, nil
}
