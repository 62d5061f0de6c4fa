package local

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Members poll each other for a [StatusReport], which has information that is not in the replicated
// state, such as a member's health and its clock. [Node.RefreshReports] polls the members and
// caches their reports. The methods that read the cache make no network calls.
//
// A poll also detects a lagging member: one that responds, but is not receiving the log. See [Node.IsLagging].

const (
	// reportTTL is how long the result of a poll is reused before the member is polled again.
	reportTTL = 300 * time.Millisecond

	// reportTimeout is the time limit for polling the members.
	reportTimeout = time.Second

	// lagRetryDelay is the delay between repeated polls of a member that has begun to lag.
	lagRetryDelay = reportTimeout / 10

	// statusReportMethod is the name of the RPC method that returns a member's StatusReport. Its
	// handler, which builds the report, is in package httpapi.
	statusReportMethod = "node.word"
)

// A StatusReport is a member's description of its own condition, sent in response to a poll.
//
// A sealed member is one that cannot start work, typically because it is waiting for the secret that decrypts its data
// on disk. It does not set RestoreProgress, or the fields BlockedCeremonies to Availability.
type StatusReport struct {
	State        string `cbor:"1,keyasint"` // "open", "sealed" or "unready", as in api.Health
	BuildVersion string `cbor:"2,keyasint"` // version of the member's binary
	APIAddress   string `cbor:"3,keyasint"` // address at which the member serves its API
	AppliedIndex uint64 `cbor:"4,keyasint"` // index of the last log entry that the member has applied

	// Problem describes what a sealed or unready member is waiting for. A member that is open can
	// use it for a warning, such as that its disk has no space for some file. While the member is
	// being sent a snapshot, Problem may describe the progress of that transfer instead.
	Problem string `cbor:"5,keyasint,omitempty"`

	// RestoreProgress is the member's progress in loading the cluster's keys into its device. Despite
	// the name, it is not specific to the restore of a backup. It is nil until the member has been able
	// to use the device.
	RestoreProgress *RestoreProgress `cbor:"6,keyasint,omitempty"`

	// LogUnwritable is true if the member cannot write its log, and so cannot take part in commits.
	LogUnwritable bool `cbor:"7,keyasint,omitempty"`

	// ClockMillis is the time on the member's clock when it responded, in Unix milliseconds.
	ClockMillis int64 `cbor:"8,keyasint"`

	// MaxCommandVersion is the highest command version that the member supports.
	MaxCommandVersion uint64 `cbor:"9,keyasint"`

	// BlockedCeremonies lists the open ceremonies in which the member cannot perform its step.
	BlockedCeremonies []BlockedCeremony `cbor:"10,keyasint,omitempty"`

	// RefusedVersions lists a limited number of key versions that the member's device refused to
	// load, although it supports their key type and wrapping format.
	RefusedVersions []fsm.VersionRef `cbor:"11,keyasint,omitempty"`

	// ScheduledRemovals lists the members that this member, as the leader, is going to remove.
	ScheduledRemovals []ScheduledRemoval `cbor:"12,keyasint,omitempty"`

	// AuditSinkFailing is true if a required audit sink of the member is failing or missing.
	AuditSinkFailing bool `cbor:"13,keyasint,omitempty"`

	// FormerShareMissing is true if the member should have a share of the DKEK from before a rekey, but cannot read it.
	FormerShareMissing bool `cbor:"14,keyasint,omitempty"`

	// NoQuorum is true if the member has had no recent contact with a majority (see [Node.HasQuorum]).
	NoQuorum bool `cbor:"15,keyasint,omitempty"`

	// Availability reports whether the member serves key operations.
	Availability *Availability `cbor:"16,keyasint,omitempty"`

	// ProblemCause classifies Problem. It is sent from command version [fsm.MemberReportCausesSince].
	ProblemCause ProblemCause `cbor:"17,keyasint,omitempty"`
}

// ProblemCause is the machine-readable form of [StatusReport.Problem]. It is empty for a problem that other members
// only display.
type ProblemCause string

const (
	ProblemDisk     ProblemCause = "disk"     // the member cannot write a large file, or its disk is slow
	ProblemSnapshot ProblemCause = "snapshot" // the member is receiving a snapshot
)

// ShareBelongsTo reports whether share, a member's report on the health of its share of the DKEK,
// refers to sharing.
func ShareBelongsTo(share *fsm.ShareHealth, sharing *fsm.SharingRow) bool {
	return share.Epoch == sharing.Plan.Epoch && share.Attempt == sharing.Plan.Attempt
}

// BlockedCeremony explains why a member cannot perform its step of a ceremony.
type BlockedCeremony struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Reason   string         `cbor:"2,keyasint"`
}

// RestoreProgress counts how many of the key versions that a device should hold have been loaded
// into it. It is converted to api.Restored, and so must have the same fields.
type RestoreProgress struct {
	Total  int  `cbor:"1,keyasint"`           // versions that are neither destroyed nor being created
	Done   int  `cbor:"2,keyasint"`           // versions that are loaded and proven
	Failed int  `cbor:"3,keyasint"`           // versions that failed to load, and will be retried
	Unable int  `cbor:"4,keyasint,omitempty"` // versions with an unsupported type or format, or another DKEK
	Full   bool `cbor:"5,keyasint,omitempty"` // a version did not fit, or conflicts with a key in the device
}

// reportCache holds the results of polling the other members.
type reportCache struct {
	refreshing atomic.Bool // the goroutine of Node.RefreshReportsInBackground is running

	mu       sync.Mutex // guards byMember
	byMember map[dkek.NodeID]cachedReport
}

// cachedReport is the cache entry for one member. The zero value means that it was never polled.
type cachedReport struct {
	Report       StatusReport // from the latest response; empty if that response was an error
	polledAt     time.Time    // when the latest poll ended
	responded    bool         // the member responded to the latest poll, possibly with an error
	lagging      bool         // see Node.IsLagging
	laggingSince time.Time    // when the polls began to find the member lagging
	respondedAt  time.Time    // when the member last responded; zero if it never has
	clockOrigin  time.Time    // of the member's clock when it was last reported, or zero; see agreed_time.go
}

// RefreshReports polls the other members in view concurrently, and caches their reports. It skips a
// member that was polled within [reportTTL], unless that member is lagging. It waits for at most
// [reportTimeout], scaled by [Node.ScaleTimeout].
func (n *Node) RefreshReports(ctx context.Context, view *fsm.View) {
	n.refreshReportsOlderThan(ctx, view, reportTTL)
}

// PollMembers is like [Node.RefreshReports], but skips no member. It is for decisions that cannot be undone.
func (n *Node) PollMembers(ctx context.Context, view *fsm.View) {
	n.refreshReportsOlderThan(ctx, view, 0)
}

// RefreshReportsInBackground polls the members in a goroutine, unless an earlier call's is still running.
// It is for callers that must not wait, but suspect that [Node.IsReachable] or the agreed time is out of date.
func (n *Node) RefreshReportsInBackground() {
	if started := n.reports.refreshing.CompareAndSwap(false, true); !started {
		return
	}
	go func() {
		defer n.reports.refreshing.Store(false)
		n.RefreshReports(n.Context(), n.View())
		n.clocks.poll.Store(n.tallyClocks(n.View()))
	}()
}

// refreshReportsOlderThan is like [Node.RefreshReports], with maxAge in place of [reportTTL].
func (n *Node) refreshReportsOlderThan(ctx context.Context, view *fsm.View, maxAge time.Duration) {
	var lastJoinIndex uint64 // log index at which the newest member was added
	anyDue := false
	for m := range view.Members() {
		// m.Added is the log index at which m was added. A member that has not applied that index
		// counts as lagging. Cap it, so that no member is required to be further ahead than view
		// itself.
		lastJoinIndex = max(lastJoinIndex, min(m.Added, view.Index()))
		if !anyDue && m.ID != n.ID() {
			anyDue = n.reports.needsRefresh(m.ID, maxAge)
		}
	}
	if !anyDue {
		return // many API requests get here, so avoid starting goroutines
	}

	// The function runs concurrently for each of the other members.
	n.QueryOtherMembers(ctx, view, reportTimeout, func(ctx context.Context, id dkek.NodeID) {
		if !n.reports.needsRefresh(id, maxAge) {
			return
		}
		// A member that is newly found to be lagging may just have started. Keep polling it for
		// half of the timeout, to give it a chance to catch up.
		for {
			lagging := n.pollMemberStatus(ctx, view, id, lastJoinIndex)
			retry := lagging && time.Since(n.CachedReport(id).laggingSince) < n.ScaleTimeout(reportTimeout)/2
			if !retry || !wait.Sleep(ctx, lagRetryDelay) {
				return
			}
		}
	})
}

// pollMemberStatus requests a member's status report and caches the outcome. It reports whether it
// found the member to be lagging, as defined at [Node.IsLagging]. lastJoinIndex is the log index at
// which the newest member in view was added.
func (n *Node) pollMemberStatus(ctx context.Context, view *fsm.View, id dkek.NodeID, lastJoinIndex uint64) bool {
	var report StatusReport
	sentAt := n.clocks.uptime()
	err := n.RequestReport(ctx, id, statusReportMethod, struct{}{}, &report)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return false // the caller cancelled the poll, which reveals nothing about the member
	}

	// These are the two signs of lagging. They count only while this node has a quorum: otherwise the
	// problem may lie with the whole cluster, and not with this member.
	missedLastJoin := report.AppliedIndex < lastJoinIndex
	behindWithoutQuorum := report.NoQuorum && report.AppliedIndex < view.Index()
	behind := missedLastJoin || behindWithoutQuorum
	lagging := err == nil && behind && n.HasQuorum()

	readAt := sentAt + (n.clocks.uptime()-sentAt)/2 // assume that the clock was read halfway through the round trip
	responded := err == nil || isPeerError(err)
	n.reports.record(id, report, readAt, responded, lagging)
	return lagging
}

// isPeerError reports whether err is a [PeerError]. Such an error is a response, and so shows that
// the member is reachable. For example, a member that has not caught up yet responds that it does
// not know this node.
func isPeerError(err error) bool {
	var peerErr *PeerError
	return errors.As(err, &peerErr)
}

// needsRefresh reports whether a member was never polled, is lagging, or was last polled at least
// maxAge ago.
func (c *reportCache) needsRefresh(id dkek.NodeID, maxAge time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry, ok := c.byMember[id]
	return !ok || entry.lagging || time.Since(entry.polledAt) >= maxAge
}

// record stores the result of polling a member, which read its clock at this node's uptime readAt. If the member did
// not respond, its previous report and clock are retained.
func (c *reportCache) record(id dkek.NodeID, report StatusReport, readAt time.Duration, responded, lagging bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byMember == nil {
		c.byMember = map[dkek.NodeID]cachedReport{}
	}
	entry := c.byMember[id]
	entry.polledAt = time.Now()
	entry.responded = responded
	if lagging && !entry.lagging {
		entry.laggingSince = entry.polledAt
	}
	entry.lagging = lagging
	if responded {
		entry.Report = report
		entry.respondedAt = entry.polledAt
	}
	if report.ClockMillis != 0 {
		entry.clockOrigin = time.UnixMilli(report.ClockMillis).Add(-readAt)
	}
	c.byMember[id] = entry
}

// CachedReport returns the cache entry for another member, or the zero value if it was never polled.
func (n *Node) CachedReport(id dkek.NodeID) cachedReport {
	c := &n.reports
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byMember[id]
}

// SecondsSinceResponse returns the seconds since the member last responded, or -1 if it never has.
func (r cachedReport) SecondsSinceResponse() float64 {
	if r.respondedAt.IsZero() {
		return -1
	}
	return time.Since(r.respondedAt).Round(time.Millisecond).Seconds()
}

// RespondedAt returns when the member last responded, or the zero Time if it never has.
func (r cachedReport) RespondedAt() time.Time { return r.respondedAt }

// A StatusReporter supplies this node's own status, so that the node can be treated like any other
// member without polling itself.
type StatusReporter struct {
	Report          func() StatusReport     // builds the whole report
	RefusedVersions func() []fsm.VersionRef // returns only StatusReport.RefusedVersions, which is cheaper
}

// SetStatusReporter sets the source of this node's own status. It must be called once, before other
// goroutines use the node. The reporter cannot be passed to [New], because it collects the status
// from components whose construction requires the node.
func (n *Node) SetStatusReporter(reporter StatusReporter) { n.reporter = reporter }

// MemberStatus returns the cached report of another member, or a new report if id is this node.
func (n *Node) MemberStatus(id dkek.NodeID) StatusReport {
	if id == n.ID() {
		return n.reporter.Report()
	}
	return n.CachedReport(id).Report
}

// DeviceRefusesVersion reports whether a member's status lists ref as a key version that its device
// refused to load.
func (n *Node) DeviceRefusesVersion(id dkek.NodeID, ref fsm.VersionRef) bool {
	if id == n.ID() {
		return slices.Contains(n.reporter.RefusedVersions(), ref)
	}
	return slices.Contains(n.MemberStatus(id).RefusedVersions, ref)
}

// IsLagging reports whether the latest poll found that a member responds but is not receiving the
// log, although this node had a quorum. There are two signs of that:
//
//   - The member is behind this node, and reports that it has no quorum.
//   - The member has not applied the entry that added the newest member. It then does not know that
//     member, which may be the leader.
func (n *Node) IsLagging(id dkek.NodeID) bool { return n.CachedReport(id).lagging }

// CanParticipate reports whether a member can take part in a commit. It must be reachable, not
// lagging and able to write its log.
//
// Embedded nodes can use the Raft log of their host program instead of their own. A member must then
// also be one of the servers in that log's configuration, or it receives no entries and has no vote.
func (n *Node) CanParticipate(id dkek.NodeID) bool {
	m, isMember := n.View().Member(id)
	if !n.IsReachable(id) || n.IsLagging(id) || n.MemberStatus(id).LogUnwritable {
		return false
	}
	absent := isMember && n.IsAbsentFromHostLog(m)
	return !absent
}

// MajorityCanWrite reports whether a majority of the voters can write their logs, according to their
// status reports. If not, nothing can be committed, even if every member is reachable. A voter counts
// as able to write unless it has reported otherwise, whether or not it is reachable.
func (n *Node) MajorityCanWrite(view *fsm.View) bool {
	voters, unwritable := 0, 0
	for m := range view.Members() {
		if n.CountsForQuorum(m) {
			voters++
			if n.MemberStatus(m.ID).LogUnwritable {
				unwritable++
			}
		}
	}
	return unwritable == 0 || voters-unwritable > voters/2
}

// IsReachable reports whether a member responded to its latest poll. For a member that was never
// polled, it falls back to the gossip protocol, with which the members detect each other's failures.
// This node itself counts as reachable.
func (n *Node) IsReachable(id dkek.NodeID) bool {
	if id == n.ID() {
		return true
	}
	if cached := n.CachedReport(id); !cached.polledAt.IsZero() {
		return cached.responded
	}
	return n.gossip.isPresumedAlive(id)
}
