// Package escrows tracks the ceremonies that put the DKEK (device key encryption key) into files: escrows, which
// deal shares to people, and exports, which write share files for a SmartCard-HSM. Start with [Tracker].
//
// The replicated state evicts old ceremonies, and loses recent ones when it is restored from a backup. Each node
// therefore stores its own records and exchanges them with the other members. The package does not handle
// shares, and does not know whether the files still exist.
package escrows

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// historyFile stores this node's History.
	historyFile = "escrows"
	// Method is the peer call that fetches a member's History.
	Method = "escrow.history"
)

// Record describes an escrow or an export. In a [History], the ceremony has succeeded, which means that all its
// files were recorded as written. In an [Entry], it may be unfinished.
type Record struct {
	Ceremony    fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`           // of the cluster; grows with each recovery or restore
	Index       uint64         `cbor:"3,keyasint"`           // log index at which the ceremony closed
	Time        int64          `cbor:"4,keyasint"`           // when the ceremony closed, in Unix milliseconds
	KCV         dkek.KCV       `cbor:"5,keyasint"`           // key check value that identifies the DKEK
	Threshold   int            `cbor:"6,keyasint,omitempty"` // number of people needed; zero for an export
	People      []string       `cbor:"7,keyasint,omitempty"` // sorted names; empty for an export
}

// isNewerThan reports whether r closed later than other. A nil record is older than any other.
func (r *Record) isNewerThan(other *Record) bool {
	return r != nil && (other == nil || compareLogPosition(r, other) > 0)
}

// compareLogPosition orders records by incarnation, and then by log index.
func compareLogPosition(a, b *Record) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Index, b.Index))
}

// hasKCV reports whether r, which may be nil, concerns the DKEK with this check value. A reshare does not change
// the check value.
func (r *Record) hasKCV(kcv dkek.KCV) bool { return r != nil && r.KCV == kcv }

// isRelevant reports whether r, which may be nil, concerns the current DKEK or the former one that it replaced.
func (r *Record) isRelevant(view *fsm.View) bool {
	proven, ok := view.ProvenSharing() // the current division of the DKEK into shares
	return ok && (r.hasKCV(proven.KCV) || (proven.Plan.Former != nil && r.hasKCV(proven.Plan.Former.KCV)))
}

// History holds the newest successful escrow and the newest successful export. Either may be nil.
type History struct {
	Escrow *Record `cbor:"1,keyasint,omitempty"`
	Export *Record `cbor:"2,keyasint,omitempty"`
}

// merge replaces each record of h with that of other if it is newer, and reports whether h changed.
func (h *History) merge(other History) (changed bool) {
	if other.Escrow.isNewerThan(h.Escrow) {
		h.Escrow, changed = other.Escrow, true
	}
	if other.Export.isNewerThan(h.Export) {
		h.Export, changed = other.Export, true
	}
	return changed
}

// Tracker maintains a node's [History] and its [List]. The History has only the newest successful ceremonies, and
// shows how the DKEK could be recovered. The List also has older and unfinished ones, and shows who could obtain it.
type Tracker struct {
	node *local.Node

	// An exchange.Record stores a value in the data directory and serves it to the other members. Its type
	// arguments are the stored and the served form, which are the same here.
	history *exchange.Record[History, History]
	list    *exchange.Record[List, List]

	started atomic.Bool // set once both values are loaded; an earlier update would overwrite them on disk
}

// New returns a node's Tracker. It reads no files and starts no goroutines.
func New(n *local.Node) *Tracker {
	history := exchange.New[History, History](n,
		exchange.Names{File: historyFile, Method: Method, Subject: "escrow: the record of the newest escrow"})
	list := exchange.New[List, List](n,
		exchange.Names{File: listFile, Method: ListMethod, Subject: "escrow: the list of all escrows"})
	return &Tracker{node: n, history: history, list: list}
}

// Start loads the stored History and List, and serves them unchanged to the other members. Until the node stops,
// one goroutine then records the ceremonies in the replicated state, and another polls the other members.
func (t *Tracker) Start(m *local.Membership) {
	n := t.node
	t.history.Start(func(h History) History { return h })
	t.list.Start(func(l List) List { return l })
	t.started.Store(true)
	n.StartChangeLoop(m.State.Watch(fsm.TableCeremonies), exchange.Interval, func(context.Context) {
		caughtUp, view := n.ConfirmedSinceStart(), n.View()
		update := t.buildList(view)
		if !caughtUp {
			// Complete lists the DKEKs of which no ceremony was missed. A node that is catching up cannot
			// claim that for any DKEK, because it may skip states and the ceremonies in them.
			update.Complete = nil
		}
		t.updateList(view, update)
		t.updateHistory(t.historyFromView(view))
	})
	n.StartChangeLoop(nil /* changed */, exchange.Interval, func(ctx context.Context) { t.Refresh(ctx, n.View()) })
}

// Refresh fetches and merges the other members' records, if ceremonies may be missing from view. It does nothing
// before [Tracker.Start].
func (t *Tracker) Refresh(ctx context.Context, view *fsm.View) {
	if !t.node.IsMember() || !t.started.Load() || !exchange.RetainedCeremonies(view).MayBeIncomplete() {
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { t.refreshList(ctx, view) })
	// A failed query yields an empty History, which changes nothing.
	t.history.QueryMembers(ctx, view, func(_ dkek.NodeID, theirs History, _ error) {
		t.updateHistory(History{t.sanitisePeerRecord(view, theirs.Escrow), t.sanitisePeerRecord(view, theirs.Export)})
	})
}

// sanitisePeerRecord validates a record from another member, cleans and truncates its names in place, and
// returns it. It returns nil if any of the following is true:
//
//   - The record is nil, or concerns neither the current DKEK nor the former one.
//   - view cannot have lost the record's ceremony through eviction, a recovery or a restore. The replicated state
//     is more trustworthy than a member, so members' records are used only to fill its gaps.
//   - The record is dated in the future.
func (t *Tracker) sanitisePeerRecord(view *fsm.View, r *Record) *Record {
	if !r.isRelevant(view) || !exchange.RetainedCeremonies(view).MayOmit(r.Incarnation, r.Index) ||
		exchange.IsInFuture(t.node, r.Time) {
		return nil
	}
	r.People = r.People[:min(len(r.People), dkek.MaxHolders)]
	for i, name := range r.People {
		r.People[i] = text.Truncate(api.OneLine(name), dkek.MaxPersonNameLen)
	}
	return r
}

func (t *Tracker) updateHistory(update History) {
	t.history.Update(func(h *History) bool { return h.merge(update) })
}

// historyFromView returns the newest successful escrow and export in view.
func (t *Tracker) historyFromView(view *fsm.View) History {
	newest := map[fsm.CeremonyKind]*fsm.Ceremony{}
	for c := range view.CeremoniesExceptKeyUses() {
		// Closed is the log index at which the ceremony closed.
		if c.Outcome == fsm.OutcomeSuccess && (newest[c.Kind] == nil || c.Closed > newest[c.Kind].Closed) {
			newest[c.Kind] = c
		}
	}
	return History{Escrow: t.recordOf(newest[fsm.CeremonyEscrow]), Export: t.recordOf(newest[fsm.CeremonyExport])}
}

func isEscrowOrExport(c *fsm.Ceremony) bool {
	return c.Kind == fsm.CeremonyEscrow || c.Kind == fsm.CeremonyExport
}

// recordOf returns the Record for c, or nil if c is nil. If c is still open, the record has the index and time at
// which it was opened.
func (t *Tracker) recordOf(c *fsm.Ceremony) *Record {
	if c == nil {
		return nil
	}
	request, err := fsm.ParseCeremonyRequest(c.Open) // Open is the encoded request
	if err != nil {
		return nil // cannot happen: the state machine rejects malformed requests
	}
	r := &Record{
		Ceremony: c.ID, Incarnation: request.Incarnation, Index: cmp.Or(c.Closed, c.Opened), KCV: request.Source.KCV,
		// Wrong clocks may have stamped the ceremony far in the future.
		Time: min(cmp.Or(c.ClosedAt, c.Time), t.node.Now().UnixMilli()),
	}
	if request.Escrow != nil {
		r.Threshold = request.Escrow.Plan.Threshold
		for _, p := range request.Escrow.People {
			r.People = append(r.People, p.Name)
		}
		slices.Sort(r.People)
	}
	return r
}

// Newest returns the newest successful escrow, or nil if there is none or it is not of the current DKEK.
func (t *Tracker) Newest(view *fsm.View) *api.Escrow {
	h := t.history.Value()
	h.merge(t.historyFromView(view))
	r := h.Escrow
	if proven, ok := view.ProvenSharing(); !ok || !r.hasKCV(proven.KCV) {
		return nil
	}
	return &api.Escrow{Ceremony: r.Ceremony.String(), At: local.FromLogTime(r.Time), Threshold: r.Threshold,
		People: slices.Clone(r.People)}
}

// HasFiles reports whether people are known to have received files from which the given DKEK can be recovered:
// those of a successful escrow or export, or those from which the DKEK was imported.
func (t *Tracker) HasFiles(view *fsm.View, kcv dkek.KCV) bool {
	if kcv == (dkek.KCV{}) {
		return false
	}
	if h := t.history.Value(); h.Escrow.hasKCV(kcv) || h.Export.hasKCV(kcv) {
		return true
	}
	for c := range view.CeremoniesExceptKeyUses() {
		if isEscrowOrExport(c) && c.Outcome == fsm.OutcomeSuccess && t.recordOf(c).hasKCV(kcv) {
			return true
		}
	}
	for s := range view.Sharings() {
		currentOrFormer := s.Status == fsm.SharingProven || s.Status == fsm.SharingFormer
		if currentOrFormer && s.KCV == kcv && s.Plan.Origin == dkek.Imported {
			return true
		}
	}
	return false
}
