package httpapi

import (
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// availability reports on which members keys work, according to their cached reports.
func (s *Server) availability(view *fsm.View, classes []api.KeyClass) *api.Availability {
	var nodes []api.NodeAvailability
	for _, m := range local.SortedMembers(view) {
		reported := local.Availability{State: api.KeysUnreachable}
		if m.ID == s.node.ID() {
			reported = s.ownAvailability(view)
		} else if s.node.IsReachable(m.ID) {
			reported = peerAvailability(s.node.MemberStatus(m.ID))
		}
		row := api.NodeAvailability{ID: m.ID.String(), Name: m.Name, State: reported.State}
		// Ignore an impossible deadline, because JSON cannot encode a year after 9999.
		until := time.UnixMilli(reported.UntilMillis).UTC()
		if reported.UntilMillis > 0 && until.Year() <= 9999 {
			row.Until = until
		}
		nodes = append(nodes, row)
	}
	return safety.Availability(nodes, classes)
}

// ownAvailability mirrors the checks that package keys applies to an operation. It differs from
// [Server.ReadinessErr]: a node with a dead device or a full disk is not ready, but still serves operations, and a node
// in an unfinished rebuild is ready, but refuses them.
func (s *Server) ownAvailability(view *fsm.View) local.Availability {
	n, failing := s.node, local.Availability{State: api.KeysFailing}
	if n.SealedErr() != nil || n.Err() != nil || n.FencedErr() != nil {
		return failing
	}
	if _, hasDKEK := view.ProvenSharing(); !hasDKEK || view.Rebuilding() || n.AuditErr() != nil {
		return failing
	}
	deadline, serving := n.ServingDeadline(view)
	if !serving {
		return failing
	}
	if m, err := n.Membership(); err != nil || m.Log.Err() != nil {
		return local.Availability{State: api.KeysUnknown} // the log has stopped, and the node may be about to exit
	}

	own := local.Availability{State: api.KeysWorking}
	if s.device.CheckUsableIn(view) != nil {
		own.State = api.KeysForwarding
	}
	if !deadline.IsZero() {
		own.UntilMillis = deadline.UnixMilli()
	}
	return own
}

// peerAvailability returns the availability in another member's report. The report has none if the member is sealed,
// or responded with an error.
func peerAvailability(report local.StatusReport) local.Availability {
	if report.Availability == nil {
		return local.Availability{State: api.KeysUnknown}
	}
	return *report.Availability
}
