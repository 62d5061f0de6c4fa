package httpapi

import (
	"context"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// Status is what this node knows of the cluster and itself. It is made of a state, fresh or
// not, and of what members answer within a moment. So there is one even if the node is sealed
// or without a quorum.
func (f *Server) Status(ctx context.Context, view *fsm.View, fresh bool) api.Status {
	var asking sync.WaitGroup
	asking.Go(func() { f.Backups.Refresh(ctx, view) })
	asking.Go(func() { f.Drills.Refresh(ctx, view) })
	f.node.RefreshReports(ctx, view)
	asking.Wait()
	return f.statusAsHeard(view, fresh)
}

// statusAsHeard is Status with the members' last reports, and asks none of them.
func (f *Server) statusAsHeard(view *fsm.View, fresh bool) api.Status {
	n := f.node
	health := f.Health()
	s := api.Status{
		Cluster: f.cluster(view), Quorum: health.Quorum && f.node.CanCommit(view), StateAgeSeconds: f.stateAge(fresh),
		Node:    api.NodeStatus{Name: n.Name, Address: n.Advertise, State: health.State, Missing: health.Missing, Version: health.Version, Embedded: local.Embedded(), Time: n.Now().UTC(), Disk: datadir.DiskOf(f.settings.Dir), SealCopyChecked: f.whole.SealCopied()},
		LogTime: local.LogTime(view.Time()),
	}
	if n.Sealed() == nil {
		s.Node.ID, s.Node.Fingerprint = n.ID.String(), n.Fingerprint().String()
	}
	if m := n.Joined.Load(); m != nil {
		s.Node.Applied, s.Node.Digest = view.Index(), view.Digest().String()
		if leader, ok := m.Log.Leader(); ok {
			s.Leader = leader.ID
		}
	}
	s.HostLog, s.Node.BackupTooOld = f.hostLog(view), n.BackupTooOld()
	s.Quorum = s.Quorum && f.hostLeaderTrouble(view, s.HostLog) == nil
	s.Node.Silent, _ = f.Members.LookedFor()
	at := newTimes(view)
	s.Members = f.memberRows(view, at)
	s.DKEK = f.dkek(view, at)
	s.Devices = f.devices(view, at)
	s.Keys = f.counts.count(view, f.refused(view))
	s.Ceremonies = f.openCeremonies(view)
	if cluster, ok := view.Cluster(); ok {
		s.CommandVersion = cluster.Version
		s.Operators, s.Approvals = len(cluster.Operators.Operators), cluster.Operators.Approvals
	}
	s.CanLose = f.canLose(view)
	s.Restore = f.restore(view, s.Quorum)
	s.Backup = f.Backups.Newest(view)
	drills, due := f.Drills.Status(view)
	s.Drills = &drills
	w := f.warnings(view, s, due)
	s.Warnings, s.Topics = w.texts, w.topics
	return s
}

// cluster is what clients keep in their cluster file.
func (f *Server) cluster(view *fsm.View) api.Cluster {
	c := api.Cluster{Members: []api.Endpoint{}}
	if row, ok := view.Cluster(); ok {
		c.ID, c.Name, c.Incarnation, c.Changes = row.ID.String(), row.Name, row.Incarnation, row.Changes
	} else if id := f.node.Cluster(); id != (dkek.ClusterID{}) {
		c.ID = id.String() // the state has not arrived yet
	} else if entering := f.node.Belongs.Load(); entering != nil {
		c.ID = entering.String()
	}
	for _, m := range local.MembersByName(view) {
		c.Members = append(c.Members, api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: f.addressOf(m), Fingerprint: m.Fingerprint.String()})
	}
	return c
}

// addressOf is where a member's API answers. If the member has not said so, it is the member's
// own address: most have one port for both.
func (f *Server) addressOf(m *fsm.Member) string {
	if m.ID == f.node.ID {
		return f.node.APIAddress
	}
	if said := f.node.Reports.Last(m.ID).Report.API; said != "" {
		return said
	}
	return local.PlainAddress(m.Addr)
}

func (f *Server) memberRows(view *fsm.View, at *times) []api.Member {
	members := []api.Member{}
	leader := ""
	if joined := f.node.Joined.Load(); joined != nil {
		if peer, ok := joined.Log.Leader(); ok {
			leader = peer.ID
		}
	}
	clocks := f.node.Clocks(view)
	for _, m := range local.MembersByName(view) {
		said := f.node.ReportOf(m.ID)
		wire := api.Member{
			ID: m.ID.String(), Name: m.Name, Address: local.PlainAddress(m.Addr), APIAddress: f.addressOf(m), Fingerprint: m.Fingerprint.String(),
			Suffrage: "nonvoter", Leader: m.ID.String() == leader, Reachable: f.node.Reachable(m.ID), State: said.State, Version: said.Version,
			ReadsTo: m.ReadsTo, ClockAheadSeconds: clocks.OffSeconds(m.Name),
			Share: shareToWire(m.Share, at), JoinedAt: at.of(m.Added), Removal: f.removal(view, m),
		}
		if !wire.Reachable {
			wire.SilentSeconds = f.node.Reports.Last(m.ID).Silence()
		}
		wire.ReplacedBy = local.ReplacedBy(view, m.ID)
		if f.node.Votes(m) {
			wire.Suffrage = "voter"
		}
		members = append(members, wire)
	}
	return members
}

func shareToWire(share *fsm.ShareHealth, at *times) *api.ShareHealth {
	if share == nil {
		return nil
	}
	return &api.ShareHealth{Epoch: share.Epoch, OK: share.OK, Text: share.Text, CheckedAt: at.of(share.Index)}
}

func (f *Server) devices(view *fsm.View, at *times) []api.Device {
	devices := []api.Device{}
	covered := view.Covered()
	for _, m := range local.MembersByName(view) {
		if m.Device != nil {
			wire := deviceToWire(m, covered[m.ID])
			wire.Restored = (*api.Restored)(f.node.ReportOf(m.ID).Restored)
			wire.ReportedAt, wire.Silent = f.deviceReported(m.ID), !f.node.Reachable(m.ID)
			devices = append(devices, wire)
		}
	}
	return devices
}

// deviceReported is when a member last said how its device is.
func (f *Server) deviceReported(id dkek.NodeID) time.Time {
	if id != f.node.ID {
		return f.node.Reports.Last(id).Spoke().UTC()
	}
	if f.device != nil {
		if h := f.device.Health.Load(); h != nil {
			return h.Looked.UTC()
		}
	}
	return time.Time{}
}

func deviceToWire(m *fsm.Member, keys int) api.Device {
	d := m.Device
	wire := api.Device{
		Node: m.ID.String(), Name: m.Name, Kind: d.Kind, Serial: d.Serial, State: d.State,
		Slots: int(d.Slots), Keys: keys, Weakness: d.Weakness, Combines: d.Combines,
		BlobKinds: slices.Clone(d.BlobKinds),
	}
	if d.KCV != (dkek.KCV{}) {
		wire.KCV = d.KCV.String()
	}
	for _, keyType := range d.Types {
		wire.Types = append(wire.Types, string(keyType))
	}
	return wire
}

// times finds when a log index was, by the audit records, which carry both.
type times struct {
	view    *fsm.View
	records []instant // ascending
}

type instant struct {
	index uint64
	at    int64
}

func newTimes(view *fsm.View) *times { return &times{view: view} }

// of is the log's time at an index; zero if the audit records do not go back that far.
func (t *times) of(index uint64) time.Time {
	if t.records == nil {
		for r := range t.view.Audit(0) {
			t.records = append(t.records, instant{r.Index, r.Time})
		}
	}
	after := sort.Search(len(t.records), func(i int) bool { return t.records[i].index > index })
	if after == 0 {
		return time.Time{}
	}
	return local.LogTime(t.records[after-1].at)
}
