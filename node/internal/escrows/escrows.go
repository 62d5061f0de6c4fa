// Package escrows remembers the newest escrow and the newest export of the DKEK, also when the state
// has forgotten their ceremonies or was restored from an earlier backup. It moves no share, and does
// not know whether the files still exist.
package escrows

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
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

// of reports whether r, which may be nil, is about the DKEK of a state. A reshare does not change that.
func (r *Record) of(view *fsm.View) bool {
	proven, ok := view.Proven()
	return r != nil && ok && r.KCV == proven.KCV
}

// History has the newest record of each kind.
type History struct {
	Escrow *Record `cbor:"1,keyasint,omitempty"`
	Export *Record `cbor:"2,keyasint,omitempty"`
}

// add keeps the later record of each kind, and reports whether other had one.
func (h *History) add(other History) (changed bool) {
	if other.Escrow.after(h.Escrow) {
		h.Escrow, changed = other.Escrow, true
	}
	if other.Export.after(h.Export) {
		h.Export, changed = other.Export, true
	}
	return changed
}

// Escrows knows the newest escrow and export.
type Escrows struct {
	node    *local.Node
	history *exchange.Record[History, History]
	started atomic.Bool // the file was read; an earlier record would overwrite it
}

// New returns the escrows of a node. It reads no file and starts nothing.
func New(n *local.Node) *Escrows {
	names := exchange.Names{File: historyFile, Method: Method, Subject: "escrow: the record of the newest escrow"}
	return &Escrows{node: n, history: exchange.New[History, History](n, names)}
}

// Start records escrows and exports, and exchanges the records with the members, until the node ends.
func (e *Escrows) Start(m *local.Membership) {
	n := e.node
	e.history.Start(func(h History) History { return h })
	e.started.Store(true)
	n.RunOnChange(m.State.Watch(fsm.TableCeremonies), exchange.Interval, func(context.Context) { e.note(e.read(n.View())) })
	n.RunOnChange(nil, exchange.Interval, func(ctx context.Context) { e.Refresh(ctx, n.View()) })
}

// Refresh asks the other members for their records, if a state can lack an escrow.
func (e *Escrows) Refresh(ctx context.Context, view *fsm.View) {
	if !e.node.IsMember() || !e.started.Load() || !exchange.ExtentOf(view).MayLackAny() {
		return
	}
	e.history.Ask(ctx, view, func(_ dkek.NodeID, said History, _ error) {
		e.note(History{e.believed(view, said.Escrow), e.believed(view, said.Export)})
	})
}

// believed returns a member's record, or nil if the state contradicts it.
func (e *Escrows) believed(view *fsm.View, r *Record) *Record {
	if !r.of(view) || !exchange.ExtentOf(view).MayLack(r.Incarnation, r.Index) || exchange.InFuture(e.node, r.Time) {
		return nil
	}
	r.People = r.People[:min(len(r.People), dkek.MaxHolders)]
	for i, name := range r.People {
		r.People[i] = text.Clip(api.OneLine(name), dkek.MaxPersonName)
	}
	return r
}

func (e *Escrows) note(news History) {
	e.history.Update(func(h *History) bool { return h.add(news) })
}

// read returns the newest escrow and export that a state has.
func (e *Escrows) read(view *fsm.View) History {
	newest := map[fsm.CeremonyKind]*fsm.Ceremony{}
	for c := range view.CeremoniesButUses() {
		if c.Outcome == fsm.OutcomeSuccess && (newest[c.Kind] == nil || c.Closed > newest[c.Kind].Closed) {
			newest[c.Kind] = c
		}
	}
	return History{e.recordOf(newest[fsm.CeremonyEscrow]), e.recordOf(newest[fsm.CeremonyExport])}
}

// recordOf describes a ceremony that has ended; nil for nil.
func (e *Escrows) recordOf(c *fsm.Ceremony) *Record {
	if c == nil {
		return nil
	}
	open, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil // the state accepts no such Open
	}
	r := &Record{
		Ceremony: c.ID, Incarnation: open.Incarnation, Index: c.Closed, KCV: open.Source.KCV,
		Time: min(c.ClosedAt, e.node.Now().UnixMilli()), // the log's time may be far ahead
	}
	if open.Escrow != nil {
		r.Threshold = open.Escrow.Plan.Threshold
		for _, p := range open.Escrow.People {
			r.People = append(r.People, p.Name)
		}
		slices.Sort(r.People)
	}
	return r
}

// Status returns the newest escrow of a state's DKEK, or nil. warning is set if nothing is known to
// bring the DKEK back once its shares are lost: no escrow, no export, and no files from which it was imported.
func (e *Escrows) Status(view *fsm.View) (newest *api.Escrow, warning string) {
	h := e.history.Value()
	h.add(e.read(view))
	if r := h.Escrow; r.of(view) {
		return &api.Escrow{Ceremony: r.Ceremony.String(), At: local.LogTime(r.Time), Threshold: r.Threshold, People: slices.Clone(r.People)}, ""
	}
	proven, ok := view.Proven()
	if !ok || h.Export.of(view) || proven.Plan.Origin == dkek.Imported {
		return nil, ""
	}
	holders := len(proven.Plan.Holders)
	return nil, fmt.Sprintf("no escrow or export of the DKEK is known: after the loss of %s of %d, no device can be filled again, "+
		"not even from a backup. Give shares to people: nodectl dkek escrow (docs/escrow.md)",
		words.Count(holders-proven.Plan.Threshold+1, "share"), holders)
}

// OnlyOfFormer reports whether people have files of the former DKEK, and none of the one in force are known.
func (e *Escrows) OnlyOfFormer(view *fsm.View) bool {
	former, ok := view.Former()
	if !ok {
		return false
	}
	if _, none := e.Status(view); none == "" {
		return false
	}
	h := e.history.Value()
	h.add(e.read(view))
	return h.Escrow != nil && h.Escrow.KCV == former.KCV || h.Export != nil && h.Export.KCV == former.KCV || former.Plan.Origin == dkek.Imported
}
