// Package drill remembers the last drills of the cluster, and opens the next one on a schedule. It
// moves no share: a scheduled drill is an ordinary ceremony, which waits for the operators.
package drill

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// historyFile has this node's History.
	historyFile = "drills"
	// Method asks a member for its Report.
	Method = "drill.history"

	maxTextBytes = 400 // bytes of another member's text
)

// Record describes a drill that has ended.
type Record struct {
	Ceremony    fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`
	Index       uint64         `cbor:"3,keyasint"` // of its end in the log
	Time        int64          `cbor:"4,keyasint"` // of its end, Unix milliseconds
	Node        dkek.NodeID    `cbor:"5,keyasint"` // whose scratch device it used
	Epoch       uint64         `cbor:"6,keyasint"` // of the shares
	Outcome     fsm.Outcome    `cbor:"7,keyasint"`
	Detail      string         `cbor:"8,keyasint,omitempty"`
}

// after reports whether r ended later than other, which may be nil.
func (r *Record) after(other *Record) bool {
	return other == nil || slices.Compare([]uint64{r.Incarnation, r.Index}, []uint64{other.Incarnation, other.Index}) > 0
}

// History has the drills that must be known when the state has forgotten their ceremonies.
type History struct {
	Succeeded *Record `cbor:"1,keyasint,omitempty"` // the last one that succeeded
	Ended     *Record `cbor:"2,keyasint,omitempty"` // the last one, with any outcome
}

// add reports whether the record was news.
func (h *History) add(r *Record) (changed bool) {
	if r.Outcome == fsm.OutcomeSuccess && r.after(h.Succeeded) {
		h.Succeeded, changed = r, true
	}
	if r.after(h.Ended) {
		h.Ended, changed = r, true
	}
	return changed
}

// Report is what a member tells another one about drills.
type Report struct {
	History History `cbor:"1,keyasint"`
	// Every is the member's time between drills, in seconds; 0 if it has no schedule.
	Every uint32 `cbor:"2,keyasint,omitempty"`
	// LastError says why the member cannot open the drill that is due.
	LastError string `cbor:"3,keyasint,omitempty"`
}

// schedule is a member's schedule, as the member last reported it.
type schedule struct {
	interval  time.Duration // 0: it has none
	lastError string
}

// Manager knows the last drills and the members' schedules, and follows this node's schedule.
type Manager struct {
	node            *local.Node
	interval        time.Duration // 0: this node opens no drills
	ceremonies      *ceremony.Manager
	scratchFailedAt time.Time // when the scratch device last was of no use; only follow uses it
	history         *exchange.Record[History, Report]

	mu        sync.Mutex
	schedules map[dkek.NodeID]schedule
}

// New returns the drills of a node. It reads no file and starts nothing.
func New(n *local.Node, interval time.Duration) *Manager {
	names := exchange.Names{File: historyFile, Method: Method, Subject: "drill: the record of the last drills"}
	return &Manager{node: n, interval: interval, history: exchange.New[History, Report](n, names), schedules: map[dkek.NodeID]schedule{}}
}

// Start records drills, exchanges reports with the members and follows the schedule, until the node
// ends.
func (d *Manager) Start(m *local.Membership, ceremonies *ceremony.Manager) {
	n := d.node
	d.ceremonies = ceremonies
	d.history.Start(func(h History) Report {
		d.mu.Lock()
		defer d.mu.Unlock()
		return Report{h, uint32(d.interval / time.Second), d.schedules[n.ID()].lastError}
	})
	d.setSchedule(n.ID(), schedule{interval: d.interval})
	n.StartChangeLoop(m.State.Watch(fsm.TableCeremonies), exchange.Interval, func(context.Context) { d.recordFromState(n.View()) })
	n.StartChangeLoop(nil, exchange.Interval, func(ctx context.Context) {
		d.Refresh(ctx, n.View())
		if d.interval > 0 && n.ConfirmedSinceStart() {
			d.runSchedule(ctx)
		}
	})
}

// recordFromState records the last drills of a state.
func (d *Manager) recordFromState(view *fsm.View) {
	var succeeded, ended *fsm.Ceremony
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Kind != fsm.CeremonyDrill || c.Outcome == fsm.OutcomeOpen {
			continue
		}
		if c.Outcome == fsm.OutcomeSuccess && (succeeded == nil || c.Closed > succeeded.Closed) {
			succeeded = c
		}
		if ended == nil || c.Closed > ended.Closed {
			ended = c
		}
	}
	d.addRecords(d.recordOf(succeeded), d.recordOf(ended))
}

// recordOf describes a drill that has ended; nil for nil.
func (d *Manager) recordOf(c *fsm.Ceremony) *Record {
	if c == nil {
		return nil
	}
	open, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil // the state accepts no such ceremony request
	}
	return &Record{
		Ceremony: c.ID, Incarnation: open.Incarnation, Index: c.Closed, Node: c.Recipients[0], Epoch: open.Source.Epoch,
		Outcome: c.Outcome, Detail: text.Truncate(c.Detail, maxTextBytes),
		Time: min(c.ClosedAt, d.node.Now().UnixMilli()), // the log's time may be far ahead
	}
}

// addRecords keeps those records that are later than the known ones.
func (d *Manager) addRecords(records ...*Record) {
	d.history.Update(func(h *History) (changed bool) {
		for _, r := range records {
			changed = r != nil && h.add(r) || changed
		}
		return changed
	})
}

// Refresh reads a state, and asks the other members for their reports. The schedule of a member that
// does not answer stays known.
func (d *Manager) Refresh(ctx context.Context, view *fsm.View) {
	if !d.node.IsMember() || !d.started() {
		return
	}
	d.recordFromState(view)
	d.history.QueryMembers(ctx, view, func(from dkek.NodeID, report Report, err error) {
		if err == nil || local.IsUnknownMethod(err) {
			d.mergeReport(view, from, report)
		}
	})
}

// started reports whether the file was read. An earlier record would overwrite it.
func (d *Manager) started() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, ok := d.schedules[d.node.ID()]
	return ok
}

func (d *Manager) mergeReport(view *fsm.View, from dkek.NodeID, report Report) {
	clean := func(s string) string { return text.Truncate(api.OneLine(s), maxTextBytes) }
	d.setSchedule(from, schedule{time.Duration(report.Every) * time.Second, clean(report.LastError)})
	retained := exchange.RetainedCeremonies(view)
	for _, r := range []*Record{report.History.Succeeded, report.History.Ended} {
		if r != nil && retained.MayOmit(r.Incarnation, r.Index) && !exchange.IsInFuture(d.node, r.Time) {
			r.Outcome, r.Detail = fsm.Outcome(clean(string(r.Outcome))), clean(r.Detail)
			d.addRecords(r)
		}
	}
}

// setSchedule returns the former schedule.
func (d *Manager) setSchedule(id dkek.NodeID, s schedule) schedule {
	d.mu.Lock()
	defer d.mu.Unlock()
	previous := d.schedules[id]
	d.schedules[id] = s
	return previous
}
