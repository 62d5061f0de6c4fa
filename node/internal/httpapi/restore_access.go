package httpapi

import (
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A restore must work on a node whose state is empty, stale or forged. Its routes, and the plan routes through which
// the operators approve it, therefore accept the operators that the node has pinned.

// isRestoreRoute reports whether route is part of a restore. Such a route needs no access check of its own: only the
// pinned operators can call it, even on a held node, unless [request.admitSetupOperator] lists it.
func isRestoreRoute(route api.Route) bool { return strings.HasPrefix(route.Name, "restore.") }

func isPlanRoute(route api.Route) bool { return strings.HasPrefix(route.Name, "plan.") }

// isServedWhileHeld reports whether a held node serves route, in addition to those that a sealed node serves.
// Without its PIN, the node could not describe its device.
func isServedWhileHeld(route api.Route) bool {
	return isRestoreRoute(route) || isPlanRoute(route) || route.Name == api.SecretPIN
}

// identifyByPins corrects r.caller on the routes of a restore and of plans. A pinned operator gets that role, even if
// r.view does not list the key. On the routes of a restore, an operator whom only r.view lists loses the role.
func (r *request) identifyByPins() {
	if !isRestoreRoute(r.route) && !isPlanRoute(r.route) {
		return
	}
	key := r.caller.Fingerprint
	if operator, isPinned := r.server.findPinnedOperator(r.view, key); isPinned {
		r.caller = Caller{Role: api.Operator, Fingerprint: key, Name: operator.Name}
	} else if r.caller.Role == api.Operator && isRestoreRoute(r.route) {
		r.caller = Caller{Role: api.Anyone, Fingerprint: key}
	}
}

// findPinnedOperator returns the operator with the given key, according to the node's pins and the signed changes in
// view that follow them. The node must be unsealed.
func (s *Server) findPinnedOperator(view *fsm.View, key dkek.Fingerprint) (operator fsm.Operator, isPinned bool) {
	if s.node.Identity().Cluster == (dkek.ClusterID{}) {
		return operator, false // an interrupted join may have left pins behind
	}
	return s.pins.NewestIn(view).Find(key)
}
