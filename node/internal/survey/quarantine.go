package survey

import (
	"context"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// MethodQuarantine is the peer RPC that requests the quarantined keys in a member's device. These are keys that are
// unknown to the cluster, which leaves them untouched.
const MethodQuarantine = "node.quarantine"

// MaxQuarantined is the largest number of keys in a [safety.Quarantine].
const MaxQuarantined = 1000

const (
	quarantineTimeout = time.Second     // for a query that a member serves from its cache
	inspectionTimeout = 5 * time.Second // for a query with [QuarantineRequest.Inspect]
)

// QuarantineRequest is the request of [MethodQuarantine]. The response is a [safety.Quarantine].
type QuarantineRequest struct {
	// Inspect lets the member list the objects in its device, which is slow, if it has no cached list.
	Inspect bool `cbor:"1,keyasint,omitempty"`
}

// Start serves [MethodQuarantine], and polls the members until the node stops. The polling lets this node know what a
// member had in quarantine after that member has failed.
func (s *Collector) Start() {
	local.Handle(s.Node, MethodQuarantine,
		func(ctx context.Context, _ *fsm.Member, q QuarantineRequest) (safety.Quarantine, error) {
			return s.OwnQuarantine(ctx, q.Inspect)
		})
	s.Node.StartChangeLoop(nil /* timer only */, exchange.Interval, func(ctx context.Context) {
		s.refreshQuarantines(ctx, s.Node.View(), false /* inspect */)
	})
}

// refreshQuarantines caches the quarantine of each member. If a member cannot report it, its previous report is
// retained, since the keys are most likely still in the device.
//
// inspect is passed on as [QuarantineRequest.Inspect]. It is set before an irreversible step, such as the removal of
// a member, whose device may hold the only copy of a quarantined key.
func (s *Collector) refreshQuarantines(ctx context.Context, view *fsm.View, inspect bool) {
	timeout := quarantineTimeout
	if inspect {
		timeout = inspectionTimeout
	}
	local.QueryMembers(ctx, s.Node, view, timeout, func(ctx context.Context, m *fsm.Member) (err error) {
		var report safety.Quarantine
		switch {
		case m.ID == s.Node.ID():
			report, err = s.OwnQuarantine(ctx, inspect)
		case inspect && !s.Node.IsReachable(m.ID):
			return nil // the removal of a failed member must not wait for the longer timeout
		default:
			err = s.Node.RequestReport(ctx, m.ID, MethodQuarantine, QuarantineRequest{Inspect: inspect}, &report)
		}
		if err == nil {
			s.quarantines.Store(m.ID, truncateReport(report))
		}
		return err
	})
}

// truncateReport limits the number of keys in a report and the length of their labels.
//
// The limits stop a compromised member from preventing its own removal. Its keys appear in the cluster status and in
// the error that refuses to remove it, and an unbounded report could make those too large for nodectl to read.
func truncateReport(report safety.Quarantine) safety.Quarantine {
	if len(report.Keys) > MaxQuarantined {
		report.Keys, report.Truncated = report.Keys[:MaxQuarantined], true
	}
	for i, key := range report.Keys {
		report.Keys[i].Label = text.SanitiseLabel(key.Label)
	}
	return report
}

// quarantineOf returns the last report of a member, or an empty one. It omits the keys that have been adopted, that
// is, added to the cluster from a device's quarantine.
func (s *Collector) quarantineOf(view *fsm.View, id dkek.NodeID) safety.Quarantine {
	cached, _ := s.quarantines.Load(id)
	report, _ := cached.(safety.Quarantine)
	report.Keys = slices.DeleteFunc(slices.Clone(report.Keys), func(key safety.QuarantinedKey) bool {
		return key.AdoptedIn(view)
	})
	return report
}
