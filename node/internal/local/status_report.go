package local

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	reportTTL     = 300 * time.Millisecond // a younger report is not asked for again
	reportTimeout = time.Second
)

// StatusReport is what a member says about itself to another one.
type StatusReport struct {
	State        string `cbor:"1,keyasint"` // of api.Health
	BuildVersion string `cbor:"2,keyasint"`
	APIAddress   string `cbor:"3,keyasint"` // where its API answers
	AppliedIndex uint64 `cbor:"4,keyasint"`
	// Problem is that of api.Health. An open node says here which file it has no room for.
	Problem string `cbor:"5,keyasint,omitempty"`
	// RestoreProgress is how many of the keys the member's device holds; nil until the member could use
	// its device.
	RestoreProgress *RestoreProgress `cbor:"6,keyasint,omitempty"`
	// Stuck: the member cannot write its log, so it takes part in no change.
	LogUnwritable bool `cbor:"7,keyasint,omitempty"`
	// ClockMillis is the member's clock when it answered, in Unix milliseconds.
	ClockMillis int64 `cbor:"8,keyasint"`
	// MaxCommandVersion is the newest command version that the member reads.
	MaxCommandVersion uint64 `cbor:"9,keyasint"`
	// BlockedCeremonies are the open ceremonies in which the member cannot do its part. See CanSendV4Fields.
	BlockedCeremonies []BlockedCeremony `cbor:"10,keyasint,omitempty"`
	// RefusedVersions are key versions that the member's device does not take, although it has their type
	// and reads their blobs. See CanSendV4Fields.
	RefusedVersions []fsm.VersionRef `cbor:"11,keyasint,omitempty"`
	// ScheduledRemovals are those that the member will make, if it leads. See CanReportRemovals.
	ScheduledRemovals []ScheduledRemoval `cbor:"12,keyasint,omitempty"`
	// AuditSinkFailing: a required audit sink of the member takes no records. See CanReportSinkFailure.
	AuditSinkFailing bool `cbor:"13,keyasint,omitempty"`
	// FormerShareMissing: the member cannot read its share of the former DKEK. There is none before command version 10.
	FormerShareMissing bool `cbor:"14,keyasint,omitempty"`
	// NoQuorum: the member has not heard from a leader for some time. See CanReportNoQuorum.
	NoQuorum bool `cbor:"15,keyasint,omitempty"`
}

// ShareBelongsTo reports whether a reported share belongs to this sharing.
func ShareBelongsTo(share *fsm.ShareHealth, s *fsm.SharingRow) bool {
	return share.Epoch == s.Plan.Epoch && share.Attempt == s.Plan.Attempt
}

// reportSinkFailureSince is the command version with which Report.AuditSinkFailing came.
const reportSinkFailureSince = 7

// CanReportSinkFailure reports whether answers to members may have Report.AuditSinkFailing: see CanSendV4Fields.
func CanReportSinkFailure(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= reportSinkFailureSince
}

// reportNoQuorumSince is the command version with which Report.NoQuorum came.
const reportNoQuorumSince = 12

// CanReportNoQuorum reports whether answers to members may have Report.NoQuorum: see CanSendV4Fields.
func CanReportNoQuorum(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= reportNoQuorumSince
}

// BlockedCeremony says why a member cannot do its part of a ceremony.
type BlockedCeremony struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Reason   string         `cbor:"2,keyasint"`
}

// CanSendV4Fields reports whether answers to members may have the fields that came with command version
// 4. Members refuse an answer with fields that they do not know.
func CanSendV4Fields(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= fsm.MinCommandVersion(fsm.KindKeyWeak)
}

// RestoreProgress is api.Restored.
type RestoreProgress struct {
	Total  int  `cbor:"1,keyasint"`
	Done   int  `cbor:"2,keyasint"`
	Failed int  `cbor:"3,keyasint"`
	Unable int  `cbor:"4,keyasint,omitempty"`
	Full   bool `cbor:"5,keyasint,omitempty"`
}

// reportCache are the last reports of the members.
type reportCache struct {
	mu       sync.Mutex
	byMember map[dkek.NodeID]cachedReport
}

type cachedReport struct {
	Report      StatusReport
	polledAt    time.Time     // of the last call
	responded   bool          // it answered that call
	lagging     bool          // see Lags
	respondedAt time.Time     // when it last answered; zero if never
	clockOffset time.Duration // how far its clock is ahead of this node's
}

// RefreshReports asks all members that were not asked within reportTTL. It waits for reportTimeout
// at most. A member that begins to lag gets half of that time to catch up, since it may just have started.
func (n *Node) RefreshReports(ctx context.Context, view *fsm.View) {
	n.refreshReportsOlderThan(ctx, view, reportTTL)
}

func (n *Node) refreshReportsOlderThan(ctx context.Context, view *fsm.View, lifetime time.Duration) {
	joined, due := uint64(0), false
	for m := range view.Members() {
		joined = max(joined, min(m.Added, view.Index()))
		due = due || m.ID != n.ID() && n.reports.needsRefresh(m.ID, lifetime)
	}
	if !due { // each read of a key comes here
		return
	}
	end := time.Now().Add(n.ScaleTimeout(reportTimeout) / 2)
	n.QueryOtherMembers(ctx, view, reportTimeout, func(ctx context.Context, id dkek.NodeID) {
		lagged := n.IsLagging(id)
		for again := n.reports.needsRefresh(id, lifetime); again; {
			var w StatusReport
			asked, began := n.Now(), time.Now()
			err := n.CallMember(ctx, id, "node.word", struct{}{}, &w)
			if err != nil && errors.Is(ctx.Err(), context.Canceled) {
				return // the caller has gone, which says nothing about the member
			}
			behind := w.AppliedIndex < joined || w.NoQuorum && w.AppliedIndex < view.Index()
			lags := err == nil && behind && n.HasQuorum()
			n.reports.record(id, w, estimateClockOffset(w.ClockMillis, asked, time.Since(began)), err == nil || isPeerError(err), lags)
			again = lags && !lagged && time.Now().Before(end) && wait.Sleep(ctx, reportTimeout/10)
		}
	})
}

// isPeerError reports whether an error is a member's answer: a member that has not caught up yet
// answers that it does not know this node.
func isPeerError(err error) bool {
	var said *PeerError
	return errors.As(err, &said)
}

func (w *reportCache) needsRefresh(id dkek.NodeID, lifetime time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	last, ok := w.byMember[id]
	return !ok || last.lagging || time.Since(last.polledAt) >= lifetime
}

func (w *reportCache) record(id dkek.NodeID, said StatusReport, ahead time.Duration, lives, lags bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byMember == nil {
		w.byMember = map[dkek.NodeID]cachedReport{}
	}
	last := w.byMember[id]
	last.polledAt, last.responded, last.lagging = time.Now(), lives, lags
	if lives {
		last.Report, last.clockOffset, last.respondedAt = said, ahead, last.polledAt
	}
	w.byMember[id] = last
}

// CachedReport returns what a member said last, and when.
func (n *Node) CachedReport(id dkek.NodeID) cachedReport {
	w := &n.reports
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.byMember[id]
}

// SecondsSinceResponse is for how many seconds a member has not answered; -1 if it never answered.
func (h cachedReport) SecondsSinceResponse() float64 {
	if h.respondedAt.IsZero() {
		return -1
	}
	return time.Since(h.respondedAt).Round(time.Millisecond).Seconds()
}

// RespondedAt is when a member last answered; zero if it never did.
func (h cachedReport) RespondedAt() time.Time { return h.respondedAt }

// StatusReporter says about this node what other members say about themselves in their reports.
type StatusReporter struct {
	Report          func() StatusReport
	RefusedVersions func() []fsm.VersionRef // Report.RefusedVersions alone, which costs less
}

// SetStatusReporter names the source of this node's own report. It is called once, before anything runs. New cannot take
// it, because the report is made of parts that are built on the node.
func (n *Node) SetStatusReporter(reporter StatusReporter) { n.reporter = reporter }

// MemberStatus is what a member said about itself last.
func (n *Node) MemberStatus(id dkek.NodeID) StatusReport {
	if id == n.ID() {
		return n.reporter.Report()
	}
	return n.CachedReport(id).Report
}

// DeviceRefusesVersion reports whether a member's device does not take a key version, as the member said last.
func (n *Node) DeviceRefusesVersion(id dkek.NodeID, ref fsm.VersionRef) bool {
	if id == n.ID() {
		return slices.Contains(n.reporter.RefusedVersions(), ref)
	}
	return slices.Contains(n.MemberStatus(id).RefusedVersions, ref)
}

// IsLagging reports whether a member's last answer showed that it cannot catch up, although there was a quorum: it has an
// older state and no leader, or no state since the newest member's join, who may be the leader.
func (n *Node) IsLagging(id dkek.NodeID) bool { return n.CachedReport(id).lagging }

// CanParticipate reports whether a member can take part in a commit: it answers, can write its log, and
// neither lags nor is absent.
func (n *Node) CanParticipate(id dkek.NodeID) bool {
	m, ok := n.View().Member(id)
	return n.IsReachable(id) && !n.IsLagging(id) && !n.MemberStatus(id).LogUnwritable && !(ok && n.IsAbsentFromHostLog(m))
}

// MajorityCanWrite is false if so many voters cannot write their log that no majority is left. All of
// them may still answer.
func (n *Node) MajorityCanWrite(view *fsm.View) bool {
	voters, stuck := 0, 0
	for m := range view.Members() {
		if n.CountsForQuorum(m) {
			voters++
			if n.MemberStatus(m.ID).LogUnwritable {
				stuck++
			}
		}
	}
	return stuck == 0 || voters-stuck > voters/2
}

// IsReachable reports whether a member answered when it was last asked. For a member that was
// never asked it says what gossip believes.
func (n *Node) IsReachable(id dkek.NodeID) bool {
	if id == n.ID() {
		return true
	}
	if last := n.CachedReport(id); !last.polledAt.IsZero() {
		return last.responded
	}
	return n.gossip.isPresumedAlive(id)
}
