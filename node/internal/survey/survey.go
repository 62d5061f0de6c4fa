// Package survey collects the facts from which package safety determines whether the cluster's keys could be
// recovered after a loss.
//
// The facts are built up in layers. [StoredFacts] uses only the replicated state. [ReportedFacts] adds the members'
// cached status reports, and [Collector.Facts] adds escrows, backups and quarantined keys. None of these contacts
// another node. Before an irreversible step, use [Collector.CollectVerifiedFacts], which does.
//
// The facts cover two DKEKs: Current and, after a rekey, Former, the DKEK that was replaced. Their sharings are
// [fsm.View.ProvenSharing] and [fsm.View.FormerSharing].
//
// [Peers] separately tracks the members' settings and the progress of plans.
package survey

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/escrows"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Values of [safety.Share.Reason].
const (
	reasonNoResponse = "does not respond"
	reasonUnreadable = "cannot read its share"
)

// Collector collects the facts for one node.
type Collector struct {
	Node    *local.Node
	Escrows *escrows.Tracker
	Backups *backup.Manager
	Peers   *Peers
	// ProbeShare reports whether a holder can read its share. It is called only while this node is a member.
	ProbeShare func(ctx context.Context, sharing *fsm.SharingRow, holder dkek.NodeID) (bool, error)
	// OwnQuarantine returns the quarantined keys in this node's device: unknown objects that the cluster leaves
	// untouched. If inspect is true and no list is cached, it may list the device's objects, which is slow.
	OwnQuarantine func(ctx context.Context, inspect bool) (safety.Quarantine, error)

	quarantines sync.Map // the last safety.Quarantine of each dkek.NodeID
}

// Refresh queries the members for their status, their quarantined keys, and their records of backups and escrows.
func (s *Collector) Refresh(ctx context.Context, view *fsm.View) {
	var wg sync.WaitGroup
	wg.Go(func() { s.Backups.Refresh(ctx, view) })
	wg.Go(func() { s.Escrows.Refresh(ctx, view) })
	wg.Go(func() { s.refreshQuarantines(ctx, view, false /* inspect */) })
	s.Node.RefreshReports(ctx, view)
	wg.Wait()
}

// Facts returns the facts as the members last reported them, without sending any request.
func (s *Collector) Facts(view *fsm.View) safety.Facts {
	f := ReportedFacts(s.Node, view)
	// HasFiles means that people hold files from which the DKEK can be recovered, such as those of an escrow.
	f.Current.HasFiles = s.Escrows.HasFiles(view, f.Current.KCV)
	f.Former.HasFiles = s.Escrows.HasFiles(view, f.Former.KCV)
	f.Backup = s.Backups.SafetyFacts(view)
	for i, d := range f.Devices {
		f.Devices[i].Quarantine = s.quarantineOf(view, d.Node)
	}
	return f
}

// FactsWithKeyNames is like Facts, but also names the key versions that each device failed to load. The result is
// only for callers who may list all keys.
func (s *Collector) FactsWithKeyNames(view *fsm.View) safety.Facts {
	f := s.Facts(view)
	for i := range f.Devices {
		d := &f.Devices[i]
		for _, ref := range s.Node.MemberStatus(d.Node).RefusedVersions {
			if key, ok := view.KeyByID(ref.Key); ok {
				d.Refused = append(d.Refused, fmt.Sprintf("%s@%d", key.Name, ref.N))
			}
		}
		slices.Sort(d.Refused)
	}
	return f
}

// CollectVerifiedFacts refreshes the facts, and makes each available holder read its shares again. On its own, a
// holder checks its shares only every few minutes, which is not enough before an irreversible step.
func (s *Collector) CollectVerifiedFacts(ctx context.Context, view *fsm.View) safety.Facts {
	s.Node.PollMembers(ctx, view)
	s.Refresh(ctx, view)
	s.refreshQuarantines(ctx, view, true /* inspect */)
	f := s.Facts(view)
	if _, err := s.Node.Membership(); err != nil {
		return f // this node has not joined a cluster, so it cannot probe the holders
	}
	if proven, ok := view.ProvenSharing(); ok {
		s.probeShares(ctx, proven, f.Current.Shares)
	}
	if former, ok := view.FormerSharing(); ok {
		s.probeShares(ctx, former, f.Former.Shares)
	}
	return f
}

// probeShares checks concurrently whether the available holders can read their shares, and updates shares in place.
func (s *Collector) probeShares(ctx context.Context, sharing *fsm.SharingRow, shares []safety.Share) {
	var wg sync.WaitGroup
	for i := range shares {
		share := &shares[i]
		if share.State == safety.ShareRemoved || !s.Node.CanParticipate(share.Node) {
			continue
		}
		wg.Go(func() {
			readable, err := s.ProbeShare(ctx, sharing, share.Node)
			responded := err == nil
			switch {
			case responded && readable:
				share.State, share.Reason = safety.ShareAvailable, ""
			case responded && share.State > safety.ShareDamaged: // the share was not yet known to be damaged
				share.State, share.Reason = safety.ShareDamaged, reasonUnreadable
			case !responded && share.State == safety.ShareAvailable:
				share.State, share.Reason = safety.ShareUnavailable, reasonNoResponse
			}
		})
	}
	wg.Wait()
}

// ReportedFacts returns the facts about shares, devices and keys, without escrows and backups.
func ReportedFacts(n *local.Node, view *fsm.View) safety.Facts {
	f := StoredFacts(view)
	proven, _ := view.ProvenSharing()
	former, _ := view.FormerSharing()
	lost := safety.LostDevicesFromView(view)
	for _, m := range local.SortedMembers(view) {
		status := n.MemberStatus(m.ID)
		if reason := unavailableReason(n, m, status); reason != "" {
			downgradeShare(f.Current, m.ID, safety.ShareUnavailable, reason)
			downgradeShare(f.Former, m.ID, safety.ShareUnavailable, reason)
		} else if proven != nil && (m.Share == nil || !local.ShareBelongsTo(m.Share, proven)) {
			// m.Share, the member's last report on the health of its share, is absent or about another sharing.
			downgradeShare(f.Current, m.ID, safety.ShareUnavailable, "has not reported its share")
		}
		// former.Proven is the log index at which the former sharing was proven. A member that has not applied
		// that index is reporting on the former DKEK of an earlier rekey, so its report is ignored.
		if status.FormerShareMissing && former != nil && status.AppliedIndex >= min(former.Proven, view.Index()) {
			downgradeShare(f.Former, m.ID, safety.ShareDamaged, reasonUnreadable)
		}
		if m.Device != nil {
			f.Devices = append(f.Devices, deviceFacts(n, view, m, status, lost))
		}
	}
	return f
}

// deviceFacts returns the facts about the device of m, which must have one. status is the last report of m.
func deviceFacts(
	n *local.Node, view *fsm.View, m *fsm.Member, status local.StatusReport, lost safety.LostDevices,
) safety.Device {
	d := safety.Device{Device: *m.Device, Node: m.ID, Name: m.Name, Responsive: n.CanParticipate(m.ID),
		Refill: ProvisionApprovalIndex(view, m.ID)}
	// A full disk keeps a member out of commits, but is no fault of its device. Such a member cannot commit the
	// state of its device either, so only its report shows that the device has failed.
	if status.LogUnwritable && status.Availability != nil && n.IsReachable(m.ID) {
		d.Responsive, d.LogUnwritable = status.Availability.State != api.KeysForwarding, true
	}
	// A sealed member, such as one whose seal secret or PIN is missing, cannot report that its device is out of use.
	if status.State == api.StateSealed {
		d.State = "locked"
	}
	d.Lost = slices.Contains(lost, d.Serial)
	if status.RestoreProgress != nil { // the progress of loading the keys into the device, unrelated to backups
		d.Loaded = api.Restored(*status.RestoreProgress)
	}
	return d
}

// unavailableReason returns the reason why a member could not release a share now, or "" if it could.
func unavailableReason(n *local.Node, m *fsm.Member, status local.StatusReport) string {
	switch {
	case n.IsAbsentFromHostLog(m): // an embedded node that is not in its host program's Raft configuration
		return "not in the host program's Raft group"
	case !n.IsReachable(m.ID):
		return reasonNoResponse
	case status.LogUnwritable:
		return "cannot write to its disk"
	case m.ID == n.ID() && n.SealedErr() != nil, m.ID != n.ID() && status.State == api.StateSealed:
		return "sealed"
	case n.IsLagging(m.ID):
		return "has not caught up"
	}
	return ""
}

// downgradeShare lowers the state of a holder's share in d.Shares, unless it is already as bad or worse.
// The states are ordered from worst to best: removed, damaged, unavailable, available.
func downgradeShare(d safety.DKEK, id dkek.NodeID, state safety.ShareState, reason string) {
	for i, share := range d.Shares {
		if share.Node == id && share.State > state {
			d.Shares[i].State, d.Shares[i].Reason = state, reason
		}
	}
}

// ProvisionApprovalIndex returns the log index at which an open ceremony to provision a node's device was approved,
// or 0 if there is no such ceremony.
func ProvisionApprovalIndex(view *fsm.View, id dkek.NodeID) uint64 {
	for c := range view.OpenCeremonies() {
		if c.Kind == fsm.CeremonyProvision && c.Approved != 0 && slices.Contains(c.Recipients, id) {
			return c.Approved
		}
	}
	return 0
}

// StoredFacts returns the facts about shares and keys that view records, assuming that every member is available.
func StoredFacts(view *fsm.View) (f safety.Facts) {
	proven, ok := view.ProvenSharing()
	if !ok {
		return f
	}
	cluster, _ := view.Cluster()
	f.Current, f.Hosted = ShareFacts(view, &proven.Plan), cluster.Hosted
	f.Current.KCV = proven.KCV
	if former, ok := view.FormerSharing(); ok {
		f.Former, f.RewrapDue = ShareFacts(view, &former.Plan), view.RewrapDue()
	}
	if proven.Plan.Former != nil { // the plan records the former DKEK's key check value, even if no shares remain
		f.Former.KCV = proven.Plan.Former.KCV
	}
	// The census groups key versions with the same properties into classes, so no version has to be visited.
	for class, count := range view.Census() {
		if class.State.Live() {
			f.Keys = append(f.Keys,
				safety.KeyGroup{VersionClass: class, Count: count, HeldBy: slices.Collect(class.Holders())})
		}
	}
	return f
}

// ShareFacts returns the state of each share of a dealing plan as recorded in view, sorted by the holder's name.
func ShareFacts(view *fsm.View, plan *dkek.Plan) safety.DKEK {
	d := safety.DKEK{Epoch: plan.Epoch, Threshold: plan.Threshold}
	for _, h := range plan.Holders {
		share := safety.Share{Node: h.Node, Name: local.MemberName(view, h.Node), State: safety.ShareAvailable}
		if m, ok := view.Member(h.Node); !ok {
			share.State, share.Reason = safety.ShareRemoved, "no longer a member"
		} else if m.LostShareOf(plan) {
			share.State, share.Reason = safety.ShareDamaged, m.Share.Text
		}
		d.Shares = append(d.Shares, share)
	}
	slices.SortFunc(d.Shares, func(x, y safety.Share) int { return strings.Compare(x.Name, y.Name) })
	return d
}

// MayHaveWarnings reports whether a ceremony may have warnings that require [Collector.Refresh]: one that starts or
// follows a rekey, permits the loss of a member or device, or provisions a device that may be recorded as lost.
func MayHaveWarnings(view *fsm.View, request *fsm.CeremonyRequest) bool {
	if request.Permit != nil {
		return request.Permit.Remove != nil || request.Permit.Device != nil
	}
	if request.Kind == fsm.CeremonyProvision && view.Count(fsm.TableFormerDevices) > 0 {
		return true
	}
	proven, ok := view.ProvenSharing()
	usesShares := request.Source != (fsm.SharingRef{})
	if !ok || !usesShares {
		return false
	}
	followsRekey := proven.Plan.Former != nil
	startsRekey := request.Plan != nil && request.Plan.IsRekey()
	return followsRekey || startsRekey
}

// Warnings returns the warnings to show to the approvers of a ceremony, or nil if it is no longer awaiting approval.
// It uses cached facts and sends no request.
func (s *Collector) Warnings(view *fsm.View, c *fsm.Ceremony, request *fsm.CeremonyRequest) []string {
	switch {
	case c.Outcome != fsm.OutcomeOpen || c.Approved != 0:
		return nil
	case IsNoOp(view, request):
		return []string{"this change is already in effect: " +
			"approving it only invalidates the open requests that depend on the current settings, so you can deny it"}
	}
	var warnings []string
	// Any provision can leave keys without a device. The members' status reports are enough to detect that.
	if MayHaveWarnings(view, request) || request.Kind == fsm.CeremonyProvision {
		warnings = s.Facts(view).CeremonyWarnings(request, c.Recipients)
	}
	if request.Escrow != nil {
		warnings = append(warnings, safety.WeakEscrowWarnings(request.Escrow, s.Escrows.Newest(view))...)
	}
	if proven, ok := view.ProvenSharing(); ok {
		warnings = append(warnings, safety.LoweredThresholdWarnings(request, proven.Plan.Threshold)...)
	}
	return warnings
}

// IsNoOp reports whether a ceremony request would set the operators and the policy, or a key's approval rule, to
// their current values.
func IsNoOp(view *fsm.View, request *fsm.CeremonyRequest) bool {
	switch {
	case request.Proposal != nil: // sets the operators and the policy
		cluster, ok := view.Cluster()
		return ok && !request.Proposal.Changes(cluster.Operators, cluster.Policy)
	case request.Change != nil: // sets a key's approval rule
		var current fsm.KeyRule
		if record := view.Rule(request.Change.Name); record != nil {
			current = record.Rule
		}
		// A rule exists if it requires approvals. A name with neither a key nor a rule may be mistyped, so the
		// change is not reported as already made.
		_, exists := view.Key(request.Change.Name)
		return (exists || current.Approvals > 0) && request.Change.Rule.Equal(current)
	}
	return false
}
