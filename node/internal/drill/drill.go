// Package drill tracks the cluster's most recent drills, and opens the next one on a schedule.
//
// A drill tests that the DKEK (device key encryption key) and some keys can be restored from the shares.
// It uses a scratch device, which is erased afterwards. This package never handles a share: a scheduled
// drill is an ordinary ceremony, which waits for the operators' approval.
//
// Start with [Manager]. The replicated state evicts old ceremonies, so each member also stores a
// [History] in a local file, and polls the other members for theirs.
package drill

import (
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// historyFile is the file in the data directory that stores this node's History.
	historyFile = "drills"
	// Method is the name of the RPC that returns a member's Report.
	Method = "drill.history"

	maxTextBytes = 400 // limits the texts that are stored in a Record or received from another member
)

// Record describes a drill that has ended.
type Record struct {
	Ceremony    fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"` // grows with each recovery or restore of the cluster
	Index       uint64         `cbor:"3,keyasint"` // log index at which the drill ended
	Time        int64          `cbor:"4,keyasint"` // time at which the drill ended, in Unix milliseconds
	Node        dkek.NodeID    `cbor:"5,keyasint"` // member whose scratch device was used
	Epoch       uint64         `cbor:"6,keyasint"` // epoch of the shares that were tested
	Outcome     fsm.Outcome    `cbor:"7,keyasint"`
	Detail      string         `cbor:"8,keyasint,omitempty"`
}

// endedAfter reports whether r ended later than other. It returns true if other is nil. The incarnation
// takes precedence, because log indexes are comparable only within one incarnation.
func (r *Record) endedAfter(other *Record) bool {
	if other == nil {
		return true
	}
	if r.Incarnation != other.Incarnation {
		return r.Incarnation > other.Incarnation
	}
	return r.Index > other.Index
}

// A History holds the drills that must remain known after the state has evicted their ceremonies.
type History struct {
	Succeeded *Record `cbor:"1,keyasint,omitempty"` // the last one that succeeded
	Ended     *Record `cbor:"2,keyasint,omitempty"` // the last one, with any outcome
}

// add updates h with r, and reports whether h changed.
func (h *History) add(r *Record) (changed bool) {
	if r.Outcome == fsm.OutcomeSuccess && r.endedAfter(h.Succeeded) {
		h.Succeeded, changed = r, true
	}
	if r.endedAfter(h.Ended) {
		h.Ended, changed = r, true
	}
	return changed
}

// A Report is the information about drills that a member sends to the other members.
type Report struct {
	History History `cbor:"1,keyasint"`
	// Every is the member's interval between drills in seconds, or 0 if it has no schedule.
	Every uint32 `cbor:"2,keyasint,omitempty"`
	// LastError is the reason why the member cannot open the drill that is due, or empty.
	LastError string `cbor:"3,keyasint,omitempty"`
}

// schedule is a member's schedule, as the member last reported it.
type schedule struct {
	interval  time.Duration // 0 if the member has no schedule
	lastError string        // why the member cannot open the drill that is due, or empty
}

// A Manager tracks the most recent drills and the members' schedules, and runs this node's schedule.
type Manager struct {
	node            *local.Node
	interval        time.Duration // 0 if this node schedules no drills
	ceremonies      *ceremony.Manager
	scratchFailedAt time.Time // when the scratch device was last unusable; used only by the schedule's goroutine

	// history persists this node's History, and exchanges Reports with the other members.
	history *exchange.Record[History, Report]

	mu        sync.Mutex               // protects schedules
	schedules map[dkek.NodeID]schedule // by member, including this node
}

// New returns a Manager that opens a drill at the given interval, or never if that is 0. It reads no
// files and starts no goroutines until [Manager.Start] is called.
func New(n *local.Node, interval time.Duration) *Manager {
	names := exchange.Names{File: historyFile, Method: Method, Subject: "drill: the record of the last drills"}
	return &Manager{node: n, interval: interval, history: exchange.New[History, Report](n, names),
		schedules: map[dkek.NodeID]schedule{}}
}

// Start loads the history and registers the RPC handler. It then records drills, polls the other members
// and runs the schedule in the background, until the node stops.
func (d *Manager) Start(membership *local.Membership, ceremonies *ceremony.Manager) {
	node := d.node
	d.ceremonies = ceremonies
	d.history.Start(d.buildReport)
	d.setSchedule(node.ID(), schedule{interval: d.interval})

	// Both loops run once per exchange.Interval. The first also runs whenever a ceremony changes.
	ceremoniesChanged := membership.State.Watch(fsm.TableCeremonies)
	node.StartChangeLoop(ceremoniesChanged, exchange.Interval, func(context.Context) { d.recordFromState(node.View()) })
	node.StartChangeLoop(nil /* changed */, exchange.Interval, func(ctx context.Context) {
		d.Refresh(ctx, node.View())
		// Until a quorum has confirmed the state, a drill that ran while the node was down may be missing.
		if d.interval > 0 && node.ConfirmedSinceStart() {
			d.runSchedule(ctx)
		}
	})
}

// buildReport returns this node's response to a member that polls it.
func (d *Manager) buildReport(history History) Report {
	d.mu.Lock()
	defer d.mu.Unlock()
	return Report{
		History:   history,
		Every:     uint32(d.interval / time.Second),
		LastError: d.schedules[d.node.ID()].lastError,
	}
}

// recordFromState adds to the history the last drill in view that succeeded and the last one that ended.
func (d *Manager) recordFromState(view *fsm.View) {
	var succeeded, ended *fsm.Ceremony
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Kind != fsm.CeremonyDrill || c.Outcome == fsm.OutcomeOpen || isCheckInMemory(c) {
			continue
		}
		// Closed is the log index at which the ceremony ended.
		if c.Outcome == fsm.OutcomeSuccess && (succeeded == nil || c.Closed > succeeded.Closed) {
			succeeded = c
		}
		if ended == nil || c.Closed > ended.Closed {
			ended = c
		}
	}
	d.addRecords(d.recordOf(succeeded), d.recordOf(ended))
}

// isCheckInMemory reports whether the drill c only checks new shares in a node's memory. Such a drill restores no key,
// so it must not postpone the next scheduled one.
func isCheckInMemory(c *fsm.Ceremony) bool {
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return false
	}
	recipient, err := request.Recipient(c.Recipients[0])
	return err == nil && recipient.DeviceKind == devicekind.Host
}

// recordOf returns the record of a drill that has ended, or nil if c is nil.
func (d *Manager) recordOf(c *fsm.Ceremony) *Record {
	if c == nil {
		return nil
	}
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil // unreachable: the state machine accepts only requests that parse
	}
	return &Record{
		Ceremony:    c.ID,
		Incarnation: request.Incarnation,
		Index:       c.Closed,
		Node:        c.Recipients[0], // a drill has exactly one recipient of shares
		Epoch:       request.Source.Epoch,
		Outcome:     c.Outcome,
		Detail:      text.Truncate(c.Detail, maxTextBytes),
		Time:        min(c.ClosedAt, d.node.Now().UnixMilli()), // the log time may be far ahead of the clock
	}
}

// addRecords stores the records that are newer than those in the history. It ignores nil records.
func (d *Manager) addRecords(records ...*Record) {
	d.history.Update(func(h *History) (changed bool) {
		for _, r := range records {
			if r == nil {
				continue
			}
			added := h.add(r)
			changed = changed || added
		}
		return changed
	})
}

// Refresh updates the history from view, and queries the other members for their reports. If a member
// does not respond, its last known schedule is retained.
func (d *Manager) Refresh(ctx context.Context, view *fsm.View) {
	if !d.node.IsMember() || !d.isHistoryLoaded() {
		return
	}
	d.recordFromState(view)
	d.history.QueryMembers(ctx, view, func(from dkek.NodeID, report Report, err error) {
		if err == nil {
			d.mergeReport(view, from, report)
		}
	})
}

// isHistoryLoaded reports whether Start has loaded the history file. Adding a record before then would
// overwrite the file. Start sets this node's schedule right after loading, so that entry serves as the flag.
func (d *Manager) isHistoryLoaded() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, ok := d.schedules[d.node.ID()]
	return ok
}

// mergeReport stores a member's schedule and merges its history.
//
// A reported drill cannot be verified, and a false one would postpone the next drill. This node therefore
// prefers its own view of the replicated state. It accepts a reported drill only if view could be missing
// that drill, because old ceremonies were evicted or the cluster was restored from a backup.
func (d *Manager) mergeReport(view *fsm.View, from dkek.NodeID, report Report) {
	sanitise := func(s string) string { return text.Truncate(api.OneLine(s), maxTextBytes) }
	interval := time.Duration(report.Every) * time.Second
	d.setSchedule(from, schedule{interval: interval, lastError: sanitise(report.LastError)})

	retained := exchange.RetainedCeremonies(view)
	for _, record := range []*Record{report.History.Succeeded, report.History.Ended} {
		if record == nil {
			continue
		}
		mayBeMissingFromView := retained.MayOmit(record.Incarnation, record.Index)
		if !mayBeMissingFromView || exchange.IsInFuture(d.node, record.Time) {
			continue
		}
		record.Outcome = fsm.Outcome(sanitise(string(record.Outcome)))
		record.Detail = sanitise(record.Detail)
		d.addRecords(record)
	}
}

// setSchedule stores a member's schedule and returns the previous one.
func (d *Manager) setSchedule(id dkek.NodeID, s schedule) schedule {
	d.mu.Lock()
	defer d.mu.Unlock()
	previous := d.schedules[id]
	d.schedules[id] = s
	return previous
}
