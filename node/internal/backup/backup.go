// Package backup writes backups of the replicated state, on request, on a schedule and after changes.
// It tracks the newest backup of the cluster, whichever member made it, and the newest one that has
// left the nodes' machines.
package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// recordFile has the Record of the newest backup that this node knows.
	recordFile = "backup"
	// Method asks a member for its Report.
	Method = "backup.newest"
	// maxPending is how many sent backups can wait for their confirmation.
	maxPending = 64
)

// Report is what a member tells another one about backups.
type Report struct {
	Newest *Record `cbor:"1,keyasint,omitempty"`
	// LastError says why the member's last scheduled backup failed.
	LastError string `cbor:"2,keyasint,omitempty"`
}

// Manager makes this node's backups, and knows of the others'.
type Manager struct {
	node     *local.Node
	schedule Schedule
	// Only the schedule uses these two.
	last          lastFile
	namesMigrated bool // see migrateFileNames

	newest *exchange.Record[*Record, Report] // nil in it: none is known

	offsite *exchange.Record[sentRecord, sentRecord] // the zero value means that none is known
	// offsiteCurrentAt is when this node last saw that the off-site backup had every change, in Unix milliseconds.
	offsiteCurrentAt atomic.Int64

	mu        sync.Mutex
	lastError map[dkek.NodeID]string
	pending   []sentRecord // sent to callers that will confirm them, oldest first
}

// New returns the backups of a node. It reads no file and starts nothing.
func New(n *local.Node, schedule Schedule) *Manager {
	names := exchange.Names{File: recordFile, Method: Method, Subject: "backup: the record of the newest backup"}
	offsite := exchange.Names{File: "backup-offsite", Method: "backup.offsite", Subject: "backup: the off-site record"}
	return &Manager{node: n, schedule: schedule, lastError: map[dkek.NodeID]string{},
		newest: exchange.New[*Record, Report](n, names), offsite: exchange.New[sentRecord, sentRecord](n, offsite)}
}

// Start answers the members, asks them, and follows the schedule, until the node ends.
func (b *Manager) Start(m *local.Membership) {
	n := b.node
	b.newest.Start(func(r *Record) Report { return Report{r.forMembers(n.View()), b.LastError(n.ID())} })
	b.offsite.Start(func(r sentRecord) sentRecord { return r })
	n.StartChangeLoop(nil, exchange.Interval, func(ctx context.Context) { b.Refresh(ctx, n.View()) })
	if b.schedule.Dir != "" {
		// The timer finds every change. The watched tables only speed up those of which the status warns.
		n.StartChangeLoop(m.State.Watch(fsm.TableMembers, fsm.TableCluster, fsm.TableRules), min(exchange.Interval, b.schedule.Every), b.runSchedule)
	}
}

// ErrKeyRotating means that a backup would not verify, because the state has another key for this node.
var ErrKeyRotating = errors.New("this node's key is being rotated: what it signs now would not verify")

// Send writes a backup of a state for a caller. If all of it was written, it is the newest backup: at once, or
// after [Manager.Confirm] if the caller will confirm it.
func (b *Manager) Send(w io.Writer, view *fsm.View, willConfirm bool) error {
	record, err := b.write(w, view)
	if err != nil {
		return err
	}
	if !willConfirm {
		record.Unconfirmed = record.Contents.Version >= unconfirmedSince
		b.recordNewest(record)
		return nil
	}
	sent := sentRecord{Record: *record, Digest: view.BackupDigest(), Versions: view.Count(fsm.TableVersions)}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.pending = append(b.pending, sent); len(b.pending) > maxPending {
		b.pending = b.pending[1:]
	}
	return nil
}

// Confirm counts a backup that its caller has stored. It reports whether this node remembers that it sent it.
// remoteCaller is the name of the caller, or empty if that uses the node's socket.
func (b *Manager) Confirm(index uint64, at time.Time, remoteCaller string) bool {
	b.mu.Lock()
	pending := slices.Clone(b.pending)
	b.mu.Unlock()
	for _, sent := range pending {
		if sent.Record.Index != index || sent.Record.Time != at.UnixMilli() {
			continue
		}
		b.recordNewest(&sent.Record)
		if remoteCaller != "" {
			sent.StoredBy = remoteCaller
			b.recordOffsite(sent)
		}
		return true
	}
	return false
}

func (b *Manager) write(w io.Writer, view *fsm.View) (*Record, error) {
	n, key := b.node, b.node.CurrentKey()
	if self, ok := view.Member(n.ID()); !ok || self.Fingerprint != key.Fingerprint {
		return nil, ErrKeyRotating
	}
	record := recordOf(view, n.ID(), n.Now().UnixMilli())
	return record, view.WriteBackup(w, n.ID(), key.Signer, record.Time)
}

// recordNewest keeps a record if its backup has a later state than the newest one, or the same state and
// was made later.
func (b *Manager) recordNewest(r *Record) {
	b.newest.Update(func(newest **Record) bool {
		if old := *newest; old != nil {
			order := slices.Compare(r.sortKey(), old.sortKey())
			if addsContents := old.Contents == nil && r.Contents != nil; order < 0 || order == 0 && !addsContents {
				return false
			}
		}
		*newest = r
		return true
	})
}

// Refresh asks the other members for their reports. A member that gives none has no trouble to show:
// status says that it does not answer, and an older one has no schedule.
func (b *Manager) Refresh(ctx context.Context, view *fsm.View) {
	var queries sync.WaitGroup
	defer queries.Wait()
	queries.Go(func() { b.refreshOffsite(ctx, view) })
	b.newest.QueryMembers(ctx, view, func(from dkek.NodeID, report Report, _ error) {
		b.setLastError(from, report.LastError)
		if report.Newest != nil && b.isPlausible(report.Newest) {
			b.recordNewest(report.Newest)
		}
	})
}

// isPlausible reports whether a backup can have been made by now. The record of one that cannot would
// stay the newest, whatever backups follow.
func (b *Manager) isPlausible(r *Record) bool {
	view := b.node.View()
	cluster, ok := view.Cluster()
	return ok && r.Incarnation <= cluster.Incarnation && r.Index <= view.Index() && !exchange.IsInFuture(b.node, r.Time)
}

func (b *Manager) setLastError(id dkek.NodeID, text string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastError[id] = api.OneLine(fmt.Sprintf("%.400s", text))
}

// LastError says why the last scheduled backup of a member failed. It is empty if none did.
func (b *Manager) LastError(id dkek.NodeID) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastError[id]
}

// Newest describes the newest backup that this node knows of. It is nil if there is none.
func (b *Manager) Newest(view *fsm.View) *api.Backup {
	r := b.newest.Value()
	if r == nil {
		return nil
	}
	return &api.Backup{At: time.UnixMilli(r.Time).UTC(), By: local.MemberName(view, r.By), Index: r.Index,
		Lacks: r.missingMembers(view), Before: r.urgentChanges(view), Unconfirmed: r.Unconfirmed}
}
