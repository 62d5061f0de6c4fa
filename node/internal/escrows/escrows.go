// Package escrows remembers the escrows and exports of the DKEK, also when the state
// has forgotten their ceremonies or was restored from an earlier backup. It moves no share, and does
// not know whether the files still exist.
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
	// historyFile has this node's History.
	historyFile = "escrows"
	// Method asks a member for its History.
	Method = "escrow.history"
)

// Record describes an escrow or an export that succeeded, so that all its files were recorded as written.
type Record struct {
	Ceremony    fsm.CeremonyID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`
	Index       uint64         `cbor:"3,keyasint"` // of its end in the log
	Time        int64          `cbor:"4,keyasint"` // of its end, Unix milliseconds
	KCV         dkek.KCV       `cbor:"5,keyasint"`
	Threshold   int            `cbor:"6,keyasint,omitempty"` // of an escrow
	People      []string       `cbor:"7,keyasint,omitempty"` // of an escrow, sorted
}

// after reports whether r ended later than other. Both may be nil.
func (r *Record) after(other *Record) bool {
	return r != nil && (other == nil || slices.Compare([]uint64{r.Incarnation, r.Index}, []uint64{other.Incarnation, other.Index}) > 0)
}

// hasKCV reports whether r, which may be nil, is about the DKEK with this check value. A reshare does not change that.
func (r *Record) hasKCV(kcv dkek.KCV) bool { return r != nil && r.KCV == kcv }

// isRelevant reports whether r, which may be nil, is about the DKEK of a state, or the one that it has replaced.
func (r *Record) isRelevant(view *fsm.View) bool {
	proven, ok := view.ProvenSharing()
	return ok && (r.hasKCV(proven.KCV) || proven.Plan.Former != nil && r.hasKCV(proven.Plan.Former.KCV))
}

// History has the newest record of each kind.
type History struct {
	Escrow *Record `cbor:"1,keyasint,omitempty"`
	Export *Record `cbor:"2,keyasint,omitempty"`
}

// merge keeps the later record of each kind, and reports whether other had one.
func (h *History) merge(other History) (changed bool) {
	if other.Escrow.after(h.Escrow) {
		h.Escrow, changed = other.Escrow, true
	}
	if other.Export.after(h.Export) {
		h.Export, changed = other.Export, true
	}
	return changed
}

// Tracker knows the newest escrow and export, which bring the DKEK back, and the list of all, which expose it.
type Tracker struct {
	node    *local.Node
	history *exchange.Record[History, History]
	list    *exchange.Record[List, List]
	started atomic.Bool // the file was read; an earlier record would overwrite it
}

// New returns the escrows of a node. It reads no file and starts nothing.
func New(n *local.Node) *Tracker {
	names := exchange.Names{File: historyFile, Method: Method, Subject: "escrow: the record of the newest escrow"}
	list := exchange.Names{File: listFile, Method: ListMethod, Subject: "escrow: the list of all escrows"}
	return &Tracker{node: n, history: exchange.New[History, History](n, names), list: exchange.New[List, List](n, list)}
}

// Start records escrows and exports, and exchanges the records with the members, until the node ends.
func (e *Tracker) Start(m *local.Membership) {
	n := e.node
	e.history.Start(func(h History) History { return h })
	e.list.Start(func(l List) List { return l })
	e.started.Store(true)
	n.StartChangeLoop(m.State.Watch(fsm.TableCeremonies), exchange.Interval, func(context.Context) {
		caughtUp, view := n.ConfirmedSinceStart(), n.View()
		update := e.readList(view)
		if !caughtUp { // this node may never see the states between this one and the newest
			update.Complete = nil
		}
		e.updateList(view, update)
		e.updateHistory(e.readHistory(view))
	})
	n.StartChangeLoop(nil, exchange.Interval, func(ctx context.Context) { e.Refresh(ctx, n.View()) })
}

// Refresh asks the other members for their records, if a state can lack an escrow.
func (e *Tracker) Refresh(ctx context.Context, view *fsm.View) {
	if !e.node.IsMember() || !e.started.Load() || !exchange.RetainedCeremonies(view).MayBeIncomplete() {
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { e.refreshList(ctx, view) })
	e.history.QueryMembers(ctx, view, func(_ dkek.NodeID, theirs History, _ error) {
		e.updateHistory(History{e.sanitisePeerRecord(view, theirs.Escrow), e.sanitisePeerRecord(view, theirs.Export)})
	})
}

// sanitisePeerRecord returns a member's record, or nil if the state contradicts it.
func (e *Tracker) sanitisePeerRecord(view *fsm.View, r *Record) *Record {
	if !r.isRelevant(view) || !exchange.RetainedCeremonies(view).MayOmit(r.Incarnation, r.Index) || exchange.IsInFuture(e.node, r.Time) {
		return nil
	}
	r.People = r.People[:min(len(r.People), dkek.MaxHolders)]
	for i, name := range r.People {
		r.People[i] = text.Truncate(api.OneLine(name), dkek.MaxPersonNameLen)
	}
	return r
}

func (e *Tracker) updateHistory(update History) {
	e.history.Update(func(h *History) bool { return h.merge(update) })
}

// readHistory returns the newest escrow and export that a state has.
func (e *Tracker) readHistory(view *fsm.View) History {
	newest := map[fsm.CeremonyKind]*fsm.Ceremony{}
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Outcome == fsm.OutcomeSuccess && (newest[c.Kind] == nil || c.Closed > newest[c.Kind].Closed) {
			newest[c.Kind] = c
		}
	}
	return History{e.recordOf(newest[fsm.CeremonyEscrow]), e.recordOf(newest[fsm.CeremonyExport])}
}

// recordOf describes a ceremony; nil for nil.
func (e *Tracker) recordOf(c *fsm.Ceremony) *Record {
	if c == nil {
		return nil
	}
	request, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil // the state accepts no such ceremony request
	}
	r := &Record{
		Ceremony: c.ID, Incarnation: request.Incarnation, Index: cmp.Or(c.Closed, c.Opened), KCV: request.Source.KCV,
		Time: min(cmp.Or(c.ClosedAt, c.Time), e.node.Now().UnixMilli()), // the log's time may be far ahead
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

// Newest returns the newest escrow of a state's DKEK, or nil.
func (e *Tracker) Newest(view *fsm.View) *api.Escrow {
	h := e.history.Value()
	h.merge(e.readHistory(view))
	r := h.Escrow
	if proven, ok := view.ProvenSharing(); !ok || !r.hasKCV(proven.KCV) {
		return nil
	}
	return &api.Escrow{Ceremony: r.Ceremony.String(), At: local.FromLogTime(r.Time), Threshold: r.Threshold, People: slices.Clone(r.People)}
}

// HasFiles reports whether people are known to have files of a DKEK: of an escrow, of an export, or those from which it was imported.
func (e *Tracker) HasFiles(view *fsm.View, kcv dkek.KCV) bool {
	if kcv == (dkek.KCV{}) {
		return false
	}
	if h := e.history.Value(); h.Escrow.hasKCV(kcv) || h.Export.hasKCV(kcv) {
		return true
	}
	for c := range view.CeremoniesExceptKeyUses() {
		if (c.Kind == fsm.CeremonyEscrow || c.Kind == fsm.CeremonyExport) && c.Outcome == fsm.OutcomeSuccess && e.recordOf(c).hasKCV(kcv) {
			return true
		}
	}
	for s := range view.Sharings() {
		if (s.Status == fsm.SharingProven || s.Status == fsm.SharingFormer) && s.KCV == kcv && s.Plan.Origin == dkek.Imported {
			return true
		}
	}
	return false
}
