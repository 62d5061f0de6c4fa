package httpapi

import (
	"context"
	"sort"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Status returns the status of the cluster and of this node. It combines view with the reports of the members that
// respond within a short timeout, so it works even if the node is sealed or has no quorum. fresh is true if view
// comes from a linearizable read.
func (s *Server) Status(ctx context.Context, view *fsm.View, fresh bool) api.Status {
	// Query the members concurrently. Each call updates a cache that cachedStatus reads: the drill history, the
	// attempts to use deleted keys, the members' settings, their self-checks, and their status reports.
	var refreshes sync.WaitGroup
	refreshes.Go(func() { s.parts.Drills.Refresh(ctx, view) })
	refreshes.Go(func() { s.refreshDeletedInUse(ctx, view) })
	refreshes.Go(func() { s.parts.Peers.Refresh(ctx, view) })
	refreshes.Go(func() { s.parts.Checker.Refresh(ctx, view) })
	s.parts.Survey.Refresh(ctx, view)
	refreshes.Wait()
	return s.cachedStatus(view, fresh)
}

// cachedStatus is like Status, but uses the members' cached reports instead of querying them.
func (s *Server) cachedStatus(view *fsm.View, fresh bool) api.Status {
	n := s.node
	health := s.Health()

	// Describe this node. Quorum means that changes can be committed, so reaching a majority is not enough: the
	// majority must also be able to write its logs.
	status := api.Status{
		Cluster: s.clusterInfo(view), Quorum: health.Quorum && s.node.MajorityCanWrite(view),
		StateAgeSeconds: s.stateAge(fresh),
		Node: api.NodeStatus{
			Name: n.Name(), Address: n.AdvertiseAddress(), State: health.State, Missing: health.Missing,
			Cause: health.Cause, Version: health.Version,
			Embedded: local.IsEmbedded(), Time: n.Now().UTC(), Disk: datadir.DiskUsage(s.settings.Dir),
			SealCopyChecked: s.lifecycle.SealCopyVerifiedAt(), NoRuntimeSecret: !secret.WipesTemporaries(),
		},
		LogTime: local.FromLogTime(view.Time()),
	}
	if n.SealedErr() == nil {
		status.Node.ID, status.Node.Fingerprint = n.ID().String(), n.Fingerprint().String()
		status.Node.Unchecked = s.parts.Checker.Unchecked()
	}
	if m, err := n.Membership(); err == nil {
		status.Node.Applied, status.Node.Digest = view.Index(), view.Digest().String()
		if leader, ok := m.Log.Leader(); ok {
			status.Leader = leader.ID
		}
	}
	// A node that is embedded in another program, the host program, can share that program's Raft log.
	status.HostLog, status.Node.BackupTooOld = s.hostLog(view), n.IsHostBackupTooOld()
	// Changes to such a log also require that the host program's leader runs an embedded node that is reachable.
	status.Quorum = status.Quorum && s.hostLeaderErr(view, status.HostLog) == nil
	status.Node.Silent, _ = s.parts.Members.UnreachableMembers()

	// Describe the cluster.
	times := newLogTimes(view)
	status.Members = s.memberRows(view, times)
	status.DKEK = s.dkekStatus(view, times)
	status.Devices = s.deviceRows(view)
	status.Keys = s.countKeys(view)
	status.Ceremonies = s.unfinishedCeremonies(view)
	if cluster, ok := view.Cluster(); ok {
		status.CommandVersion, status.UpgradeTo = cluster.Version, s.node.AvailableUpgrade(view)
		status.Operators, status.Approvals = len(cluster.Operators.Operators), cluster.Operators.Approvals
		status.RequireAudit = cluster.Policy.RequireAudit
		for _, id := range cluster.RebuiltFrom {
			status.RebuiltFrom = append(status.RebuiltFrom, id.String())
		}
	}
	status.CanLose = s.failureTolerance(view)
	// Restore reports whether the DKEK could be loaded into a blank device now. It does not concern backups.
	status.Restore = s.provisionStatus(view, status.Quorum)
	status.Backup = s.parts.Backups.Newest(view)
	// Without this field, the diagnosis in the nodectl of 0.8.0 would report that a survivor has no current backup.
	status.Node.LastBackupCurrent = !status.Quorum && s.parts.Backups.HasCurrentFile(view)
	drills, drillDue := s.parts.Drills.Status(view)
	status.Drills = &drills
	s.addProtections(view, &status)
	status.Availability = s.availability(view, status.KeyClasses)
	if s.parts.Logins != nil {
		status.RefusedLogins = s.parts.Logins.RecentRefusals()
	}

	// The warnings come last, because they are derived from the rest of the status.
	w := s.warnings(view, &status, drillDue)
	status.Warnings, status.Topics, status.WarningCauses = w.texts, w.topics, w.causes
	status.WarningMembers = w.members
	return status
}

// clusterInfo returns the cluster's identity and members, which clients store in their cluster file.
func (s *Server) clusterInfo(view *fsm.View) api.Cluster {
	c := api.Cluster{Members: []api.Endpoint{}}
	if row, ok := view.Cluster(); ok {
		c.ID, c.Name, c.Incarnation, c.Changes = row.ID.String(), row.Name, row.Incarnation, row.Changes
	} else if id := s.node.ClusterID(); id != (dkek.ClusterID{}) {
		c.ID = id.String() // the state has not arrived yet
	} else if storedID, ok := s.node.ClusterIDAtStart(); ok {
		c.ID = storedID.String() // the node is still starting, so use the ID from its identity file
	}
	for _, m := range local.SortedMembers(view) {
		c.Members = append(c.Members, api.Endpoint{
			ID: m.ID.String(), Name: m.Name, Address: s.apiAddressOf(m), Fingerprint: m.Fingerprint.String(),
		})
	}
	return c
}

// apiAddressOf returns the address of a member's API. If the member has not reported one, it falls back to the
// member's peer address, since most nodes use one port for both.
func (s *Server) apiAddressOf(m *fsm.Member) string {
	if m.ID == s.node.ID() {
		return s.node.APIAddress()
	}
	if reported := s.node.CachedReport(m.ID).Report.APIAddress; reported != "" {
		return reported
	}
	return local.NormaliseAddress(m.Addr)
}

// memberRows describes each member for the API, combining its record in view with its last status report.
func (s *Server) memberRows(view *fsm.View, times *logTimes) []api.Member {
	members := []api.Member{}
	leader := ""
	if peer, ok := s.node.Leader(); ok {
		leader = peer.ID
	}
	clocks := s.node.ClockComparison(view)
	for _, m := range local.SortedMembers(view) {
		report := s.node.MemberStatus(m.ID)
		wire := api.Member{
			ID: m.ID.String(), Name: m.Name, Address: local.NormaliseAddress(m.Addr), APIAddress: s.apiAddressOf(m),
			Fingerprint: m.Fingerprint.String(),
			Suffrage:    "nonvoter", Leader: m.ID.String() == leader, Reachable: s.node.IsReachable(m.ID),
			State: report.State, Version: report.BuildVersion,
			ReadsTo: m.ReadsTo, ClockAheadSeconds: clocks.SkewSeconds(m.Name),
			Share: shareToWire(m.Share, times), JoinedAt: times.at(m.Added), Removal: s.removalStatus(view, m),
			SealedPorts: sealedPorts(m),
		}
		if settings := m.ValidSettings(); settings != nil {
			wire.SealSource, wire.MemberSettings = settings.SealSource, new(api.MemberSettings(*settings))
		}
		if !wire.Reachable {
			wire.SilentSeconds = s.node.CachedReport(m.ID).SecondsSinceResponse()
		}
		wire.ReplacedBy, wire.Settings = local.ReplacementName(view, m.ID), s.parts.Peers.Settings(m.ID)
		if s.node.CountsForQuorum(m) {
			wire.Suffrage = "voter"
		}
		members = append(members, wire)
	}
	return members
}

func shareToWire(share *fsm.ShareHealth, times *logTimes) *api.ShareHealth {
	if share == nil {
		return nil
	}
	return &api.ShareHealth{Epoch: share.Epoch, OK: share.OK, Text: share.Text, CheckedAt: times.at(share.Index)}
}

// deviceRows describes the device of each member that has one.
func (s *Server) deviceRows(view *fsm.View) []api.Device {
	devices := []api.Device{}
	versionCounts := view.VersionsPerNode()
	for _, m := range local.SortedMembers(view) {
		if m.Device != nil {
			wire := apiform.Device(m, versionCounts[m.ID])
			wire.Restored = (*api.Restored)(s.node.MemberStatus(m.ID).RestoreProgress)
			wire.ReportedAt, wire.Silent = s.deviceReportedAt(m.ID), !s.node.IsReachable(m.ID)
			devices = append(devices, wire)
		}
	}
	return devices
}

// deviceReportedAt returns when the state of a member's device was last reported, or the zero time if that is unknown.
func (s *Server) deviceReportedAt(id dkek.NodeID) time.Time {
	if id != s.node.ID() {
		return s.node.CachedReport(id).RespondedAt().UTC()
	}
	if s.node.SealedErr() == nil {
		if h := s.device.Health(); h != nil {
			return h.ProbedAt.UTC()
		}
	}
	return time.Time{}
}

// logTimes maps Raft log indexes to times by searching the audit records, which contain both. The state retains
// only the most recent records, which have consecutive sequence numbers.
type logTimes struct{ view *fsm.View }

func newLogTimes(view *fsm.View) *logTimes { return &logTimes{view} }

// record returns the first audit record whose sequence number is at least seq, or nil if there is none.
func (t *logTimes) record(seq uint64) *fsm.AuditRecord {
	for r := range t.view.Audit(seq) {
		return r
	}
	return nil
}

// firstSeqAfter returns the sequence number of the first audit record after a log index. That record may not
// exist yet.
func (t *logTimes) firstSeqAfter(index uint64) uint64 {
	head, _ := t.view.AuditHead()
	count := t.view.Count(fsm.TableAudit)
	first := head + 1 - uint64(count)
	return first + uint64(sort.Search(count, func(i int) bool {
		r := t.record(first + uint64(i))
		return r == nil || r.Index > index
	}))
}

// at returns the time of the last audit record at or before a log index. It returns the zero time if the retained
// records do not go back that far.
func (t *logTimes) at(index uint64) time.Time {
	if r := t.record(t.firstSeqAfter(index) - 1); r != nil && r.Index <= index {
		return local.FromLogTime(r.Time)
	}
	return time.Time{}
}
