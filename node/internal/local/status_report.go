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
	reportLifetime = 300 * time.Millisecond // a younger report is not asked for again
	reportTimeout  = time.Second
)

// Report is what a member says about itself to another one.
type Report struct {
	State   string `cbor:"1,keyasint"` // of api.Health
	Version string `cbor:"2,keyasint"`
	API     string `cbor:"3,keyasint"` // where its API answers
	Applied uint64 `cbor:"4,keyasint"`
	// Missing is that of api.Health. An open node says here which file it has no room for.
	Missing string `cbor:"5,keyasint,omitempty"`
	// Restored is how many of the keys the member's device holds; nil until the member could use
	// its device.
	Restored *Restored `cbor:"6,keyasint,omitempty"`
	// Stuck: the member cannot write its log, so it takes part in no change.
	Stuck bool `cbor:"7,keyasint,omitempty"`
	// Clock is the member's clock when it answered, in Unix milliseconds.
	Clock int64 `cbor:"8,keyasint"`
	// ReadsTo is the newest command version that the member reads.
	ReadsTo uint64 `cbor:"9,keyasint"`
	// Waits are the open ceremonies in which the member cannot do its part. See TellsMore.
	Waits []CeremonyWait `cbor:"10,keyasint,omitempty"`
	// Refused are key versions that the member's device does not take, although it has their type
	// and reads their blobs. See TellsMore.
	Refused []fsm.VersionRef `cbor:"11,keyasint,omitempty"`
	// Removals are those that the member will make, if it leads. See TellsRemovals.
	Removals []Removal `cbor:"12,keyasint,omitempty"`
	// SinkFails: a required audit sink of the member takes no records. See TellsOfSinks.
	SinkFails bool `cbor:"13,keyasint,omitempty"`
	// LacksFormerShare: the member cannot read its share of the former DKEK. There is none before command version 10.
	LacksFormerShare bool `cbor:"14,keyasint,omitempty"`
	// NoQuorum: the member has not heard from a leader for some time. See TellsOfQuorum.
	NoQuorum bool `cbor:"15,keyasint,omitempty"`
}

// OfSharing reports whether a reported share belongs to this sharing.
func OfSharing(share *fsm.ShareHealth, s *fsm.SharingRow) bool {
	return share.Epoch == s.Plan.Epoch && share.Attempt == s.Plan.Attempt
}

// sinksSince is the command version with which Report.SinkFails came.
const sinksSince = 7

// TellsOfSinks reports whether answers to members may have Report.SinkFails: see TellsMore.
func TellsOfSinks(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= sinksSince
}

// quorumSince is the command version with which Report.NoQuorum came.
const quorumSince = 12

// TellsOfQuorum reports whether answers to members may have Report.NoQuorum: see TellsMore.
func TellsOfQuorum(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= quorumSince
}

// CeremonyWait says why a member cannot do its part of a ceremony.
type CeremonyWait struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Why      string         `cbor:"2,keyasint"`
}

// TellsMore reports whether answers to members may have the fields that came with command version
// 4. Members refuse an answer with fields that they do not know.
func TellsMore(view *fsm.View) bool {
	cluster, ok := view.Cluster()
	return ok && cluster.Version >= fsm.Since(fsm.KindKeyWeak)
}

// Restored is api.Restored.
type Restored struct {
	Total  int  `cbor:"1,keyasint"`
	Done   int  `cbor:"2,keyasint"`
	Failed int  `cbor:"3,keyasint"`
	Unable int  `cbor:"4,keyasint,omitempty"`
	Full   bool `cbor:"5,keyasint,omitempty"`
}

// reports are the last reports of the members.
type reports struct {
	mu   sync.Mutex
	last map[dkek.NodeID]lastReport
}

type lastReport struct {
	Report Report
	at     time.Time     // of the last call
	lives  bool          // it answered that call
	lags   bool          // see Lags
	spoke  time.Time     // when it last answered; zero if never
	ahead  time.Duration // how far its clock is ahead of this node's
}

// RefreshReports asks all members that were not asked within reportLifetime. It waits for reportTimeout
// at most. A member that begins to lag gets half of that time to catch up, since it may just have started.
func (n *Node) RefreshReports(ctx context.Context, view *fsm.View) {
	n.refreshReports(ctx, view, reportLifetime)
}

func (n *Node) refreshReports(ctx context.Context, view *fsm.View, lifetime time.Duration) {
	joined, due := uint64(0), false
	for m := range view.Members() {
		joined = max(joined, min(m.Added, view.Index()))
		due = due || m.ID != n.ID() && n.reports.old(m.ID, lifetime)
	}
	if !due { // each read of a key comes here
		return
	}
	end := time.Now().Add(n.Stretch(reportTimeout) / 2)
	n.AskOthers(ctx, view, reportTimeout, func(ctx context.Context, id dkek.NodeID) {
		lagged := n.Lags(id)
		for again := n.reports.old(id, lifetime); again; {
			var w Report
			asked, began := n.Now(), time.Now()
			err := n.Call(ctx, id, "node.word", struct{}{}, &w)
			if err != nil && errors.Is(ctx.Err(), context.Canceled) {
				return // the caller has gone, which says nothing about the member
			}
			behind := w.Applied < joined || w.NoQuorum && w.Applied < view.Index()
			lags := err == nil && behind && n.HasQuorum()
			n.reports.note(id, w, clockAhead(w.Clock, asked, time.Since(began)), err == nil || answered(err), lags)
			again = lags && !lagged && time.Now().Before(end) && wait.Sleep(ctx, reportTimeout/10)
		}
	})
}

// answered reports whether an error is a member's answer: a member that has not caught up yet
// answers that it does not know this node.
func answered(err error) bool {
	var said *PeerError
	return errors.As(err, &said)
}

func (w *reports) old(id dkek.NodeID, lifetime time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	last, ok := w.last[id]
	return !ok || last.lags || time.Since(last.at) >= lifetime
}

func (w *reports) note(id dkek.NodeID, said Report, ahead time.Duration, lives, lags bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.last == nil {
		w.last = map[dkek.NodeID]lastReport{}
	}
	last := w.last[id]
	last.at, last.lives, last.lags = time.Now(), lives, lags
	if lives {
		last.Report, last.ahead, last.spoke = said, ahead, last.at
	}
	w.last[id] = last
}

// LastReport returns what a member said last, and when.
func (n *Node) LastReport(id dkek.NodeID) lastReport {
	w := &n.reports
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.last[id]
}

// Silence is for how many seconds a member has not answered; -1 if it never answered.
func (h lastReport) Silence() float64 {
	if h.spoke.IsZero() {
		return -1
	}
	return time.Since(h.spoke).Round(time.Millisecond).Seconds()
}

// Spoke is when a member last answered; zero if it never did.
func (h lastReport) Spoke() time.Time { return h.spoke }

// Reporter says about this node what other members say about themselves in their reports.
type Reporter struct {
	Describe func() Report
	Refused  func() []fsm.VersionRef // Report.Refused alone, which costs less
}

// ReportBy names the source of this node's own report. It is called once, before anything runs. New cannot take
// it, because the report is made of parts that are built on the node.
func (n *Node) ReportBy(reporter Reporter) { n.reporter = reporter }

// ReportOf is what a member said about itself last.
func (n *Node) ReportOf(id dkek.NodeID) Report {
	if id == n.ID() {
		return n.reporter.Describe()
	}
	return n.LastReport(id).Report
}

// Refuses reports whether a member's device does not take a key version, as the member said last.
func (n *Node) Refuses(id dkek.NodeID, ref fsm.VersionRef) bool {
	if id == n.ID() {
		return slices.Contains(n.reporter.Refused(), ref)
	}
	return slices.Contains(n.ReportOf(id).Refused, ref)
}

// Lags reports whether a member's last answer showed that it cannot catch up, although there was a quorum: it has an
// older state and no leader, or no state since the newest member's join, who may be the leader.
func (n *Node) Lags(id dkek.NodeID) bool { return n.LastReport(id).lags }

// TakesPart reports whether a member can take part in a commit: it answers, can write its log, and
// neither lags nor is absent.
func (n *Node) TakesPart(id dkek.NodeID) bool {
	m, ok := n.View().Member(id)
	return n.Reachable(id) && !n.Lags(id) && !n.ReportOf(id).Stuck && !(ok && n.Absent(m))
}

// CanCommit is false if so many voters cannot write their log that no majority is left. All of
// them may still answer.
func (n *Node) CanCommit(view *fsm.View) bool {
	voters, stuck := 0, 0
	for m := range view.Members() {
		if n.Votes(m) {
			voters++
			if n.ReportOf(m.ID).Stuck {
				stuck++
			}
		}
	}
	return stuck == 0 || voters-stuck > voters/2
}

// Reachable reports whether a member answered when it was last asked. For a member that was
// never asked it says what gossip believes.
func (n *Node) Reachable(id dkek.NodeID) bool {
	if id == n.ID() {
		return true
	}
	if last := n.LastReport(id); !last.at.IsZero() {
		return last.lives
	}
	return n.neighbours.answers(id)
}
