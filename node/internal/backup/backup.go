// Package backup writes backups of the replicated state: on request, on a schedule, after changes, once after
// the loss of the quorum, and when a sole member stops. It also tracks the newest backup of the cluster, whichever
// member created it, and the newest off-site backups, which are those that remote callers have confirmed storing.
//
// Start with [Manager]. Backups are not recorded in the Raft log. Instead, each member stores a [Record]
// of the newest one in a local file, and polls the other members for theirs.
//
// A scheduled backup gets its final file name only after it has been read back and verified. Pruning
// deletes only files whose header names this node and this cluster, and never the last copy of a key version.
package backup

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// recordFile is the file in the data directory that stores the Record of the newest known backup.
	recordFile = "backup"
	// Method is the name of the RPC that returns a member's Report.
	Method = "backup.newest"
	// MethodFetchers is the name of the RPC that returns the newest backup that each fetcher has confirmed.
	MethodFetchers = "backup.fetchers-v2"
	// maxPending is how many sent backups are remembered for confirmation.
	maxPending = 64
)

// A Report is the information about backups that a member sends to the other members.
type Report struct {
	Newest *Record `cbor:"1,keyasint,omitempty"`
	// LastError is the reason why the member's last scheduled backup failed, or empty.
	LastError string `cbor:"2,keyasint,omitempty"`
}

// A Manager writes this node's backups and tracks those of the other members.
type Manager struct {
	node     *local.Node
	schedule Schedule
	// hasDefaultDir means that nobody has configured the schedule: see [Manager.UseDefaultSchedule].
	hasDefaultDir bool
	machine       string // a hash of the machine ID, or empty
	// dirLock protects the backup directory and the next two fields.
	dirLock wait.Lock
	last    lastFile // the scheduled backup that this node most recently wrote or verified
	pruner  backupdiff.Pruner

	published atomic.Pointer[lastFile] // a copy of last for other goroutines; nil before the schedule's first pass
	// protectiveIndex is the index of a protective command whose backup must not wait for the usual delay. Only
	// [Manager.backUpProtectiveCommands] advances it, which bounds the rate of such backups.
	protectiveIndex atomic.Uint64

	// An exchange.Record[V, R] persists a value of type V, and serves it to other members as an R.
	newest   *exchange.Record[*Record, Report]            // the newest backup, or nil if none is known
	offsite  *exchange.Record[offsiteRecords, sentRecord] // the newest off-site backups
	machines *exchange.Record[machineReports, machineReport]

	mu        sync.Mutex
	lastError map[dkek.NodeID]string
	pending   []sentRecord // backups sent to callers that promised to confirm them, oldest first
	// currentAt is when this node last saw that an off-site backup had every change, in Unix milliseconds. Its keys
	// are the digests of those backups.
	currentAt map[dkek.Hash]int64
}

// New returns a Manager for n. It reads no files and starts no goroutines until [Manager.Start] is
// called. An empty machineID selects that of the system.
func New(n *local.Node, schedule Schedule, machineID string) *Manager {
	names := exchange.Names{File: recordFile, Method: Method, Subject: "backup: the record of the newest backup"}
	offsite := exchange.Names{
		File: "backup-offsite", Method: "backup.offsite", Subject: "backup: the record of off-site backups",
	}
	machines := exchange.Names{
		File: "backup-machines", Method: MethodMachine, Subject: "backup: the record of machines",
	}
	return &Manager{node: n, schedule: schedule, lastError: map[dkek.NodeID]string{},
		dirLock:  wait.NewLock(),
		machine:  machine.Hash(cmp.Or(machineID, machine.ID())),
		machines: exchange.New[machineReports, machineReport](n, machines),
		newest:   exchange.New[*Record, Report](n, names),
		offsite:  exchange.New[offsiteRecords, sentRecord](n, offsite)}
}

// UseDefaultSchedule gives a node without a configured schedule one that applies while the cluster has several
// operators. Otherwise a key that one of them destroys might be in no backup. Call it before [Manager.Start].
func (b *Manager) UseDefaultSchedule(schedule Schedule) {
	b.schedule, b.hasDefaultDir = schedule, true
}

// Dir returns the directory to which this node writes backups, or "" if it writes none.
func (b *Manager) Dir() string {
	if b.hasDefaultDir {
		if cluster, ok := b.node.View().Cluster(); !ok || len(cluster.Operators.Operators) < 2 {
			return ""
		}
	}
	return b.schedule.Dir
}

// Start loads the stored records and registers the RPC handlers. It then polls the other members and
// runs the schedule in the background, until the node stops.
func (b *Manager) Start(m *local.Membership) {
	n := b.node
	// Each callback builds the response to another member's query.
	b.newest.Start(func(r *Record) Report { return Report{r, b.LastError(n.ID())} })
	b.offsite.Start(func(r offsiteRecords) sentRecord { return r.sentRecord })
	b.machines.Start(func(r machineReports) machineReport { return r[n.ID()] })
	b.recordMachine(n.ID(), machineReport{Hash: b.machine})
	local.Handle(n, MethodFetchers, func(context.Context, *fsm.Member, local.Empty) (fetcherRecords, error) {
		return b.offsite.Value().Fetchers, nil
	})
	n.StartChangeLoop(nil /* timer only */, exchange.Interval, func(ctx context.Context) { b.Refresh(ctx, n.View()) })
	if b.schedule.Dir != "" {
		// The timer alone would detect every change. However, after certain changes to these tables, such as a
		// new member, the cluster status shows a warning until the next backup, so react to them at once.
		n.StartChangeLoop(m.State.Watch(fsm.TableMembers, fsm.TableCluster, fsm.TableRules),
			min(exchange.Interval, b.schedule.Every), b.runSchedule)
		n.Go(b.checkDirAfterStart)
		n.Go(func(ctx context.Context) { b.backUpProtectiveCommands(ctx, m) })
	}
}

// ErrKeyRotating means that a backup's signature would not verify, because the state does not list this
// node with its current node key.
var ErrKeyRotating = errors.New("cannot sign a backup while this node's key is being rotated")

// Send writes a backup of view to w, for a caller of the API.
//
// willConfirm means that the caller will report back once it has stored the backup, which is then recorded
// by [Manager.Confirm]. Otherwise the backup is recorded as soon as it has been written completely, and is
// marked as unconfirmed.
func (b *Manager) Send(w io.Writer, view *fsm.View, willConfirm bool) error {
	record, err := b.write(w, view, b.node.AgreedTime())
	if err != nil {
		return err
	}
	if !willConfirm {
		record.Unconfirmed = true
		b.recordNewest(record)
		return nil
	}

	sent := sentRecord{Record: *record, Digest: view.BackupDigest(), Versions: view.Count(fsm.TableVersions)}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pending = append(b.pending, sent)
	if len(b.pending) > maxPending {
		b.pending = b.pending[1:]
	}
	return nil
}

// Confirm records that a caller has stored the backup that q identifies. It returns false if this node does not
// remember sending that backup.
//
// remoteCaller is the caller's name. It is empty if the caller uses the node's Unix socket, in which
// case the backup does not count as off-site. Nor does it count unless from is known not to be a member's machine.
// fingerprint identifies the caller.
func (b *Manager) Confirm(
	ctx context.Context, q *api.BackupConfirmRequest, remoteCaller string, from Machine, fingerprint dkek.Fingerprint,
) bool {
	b.mu.Lock()
	pending := slices.Clone(b.pending)
	b.mu.Unlock()
	for _, sent := range pending {
		if sent.Record.Index != q.Index || sent.Record.Time != q.At.UnixMilli() {
			continue
		}
		b.recordNewest(new(sent.Record))
		if remoteCaller == "" {
			return true
		}
		sent.StoredBy = remoteCaller
		isOnMembersMachine := b.isMembersMachine(ctx, from.Hash)
		if !isOnMembersMachine && b.canCheckMachine(from) {
			sent.Record.Members = nil // see mayBeOnMembersMachine
		}
		ofFetcher := sent
		ofFetcher.HasMissingKeys = q.HasMissingKeys
		if b.node.View().CommandVersion() >= backuppolicy.MissingKeysSince {
			ofFetcher.MissingKeys = shorten(q.MissingKeys)
		}
		if isOnMembersMachine {
			b.node.Logger().Warn("backup: a download is not off-site: it comes from a member's machine", "by", remoteCaller)
			sent = sentRecord{}
			ofFetcher.Digest, ofFetcher.Record.Contents = dkek.Hash{}, &Contents{} // see isOnMembersMachine
		}
		b.recordOffsite(sent, fetcherRecords{fingerprint: ofFetcher})
		return true
	}
	return false
}

// write writes a backup of view to w, signed with the node key, and returns a record that describes it.
func (b *Manager) write(w io.Writer, view *fsm.View, created time.Time) (*Record, error) {
	n, key := b.node, b.node.CurrentKey()
	if self, ok := view.Member(n.ID()); !ok || self.Fingerprint != key.Fingerprint {
		return nil, ErrKeyRotating
	}
	record := recordOf(view, n.ID(), created.UnixMilli())
	return record, view.WriteBackup(w, n.ID(), key.Signer, record.Time)
}

// recordNewest stores r as the newest backup if it sorts after the known one (see [Record.sortKey]), or if a
// clock that was ahead has dated the known one.
//
// A stored record may have no Contents. A record with Contents therefore also replaces a record of the same
// backup that has none.
func (b *Manager) recordNewest(r *Record) {
	b.newest.Update(func(newest **Record) bool {
		if old := *newest; old != nil && !exchange.IsInFuture(b.node, old.Time) {
			order := slices.Compare(r.sortKey(), old.sortKey())
			addsContents := old.Contents == nil && r.Contents != nil
			if order < 0 || (order == 0 && !addsContents) {
				return false
			}
		}
		*newest = r
		return true
	})
}

// Refresh queries the other members for their reports and their off-site records.
//
// If a member returns no report, its last error is cleared. The status reports separately that the member
// is unreachable.
func (b *Manager) Refresh(ctx context.Context, view *fsm.View) {
	var queries sync.WaitGroup
	defer queries.Wait()
	queries.Go(func() { b.refreshOffsite(ctx, view) })
	queries.Go(func() { b.refreshMachines(ctx, view) })
	b.newest.QueryMembers(ctx, view, func(from dkek.NodeID, report Report, _ error) {
		b.setLastError(from, report.LastError)
		if report.Newest != nil && b.isPlausible(report.Newest) {
			b.recordNewest(report.Newest)
		}
	})
}

// isPlausible reports whether the backup that r describes can already exist, judging by the local state
// and clock. A record from the future would remain the newest one, whatever backups followed.
func (b *Manager) isPlausible(r *Record) bool {
	view := b.node.View()
	cluster, ok := view.Cluster()
	return ok && r.Incarnation <= cluster.Incarnation && r.Index <= view.Index() &&
		!exchange.IsInFuture(b.node, r.Time)
}

// setLastError stores a member's last error.
func (b *Manager) setLastError(id dkek.NodeID, text string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastError[id] = shorten(text)
}

// LastError returns the reason why a member's last scheduled backup failed, or "" if no failure is
// known.
func (b *Manager) LastError(id dkek.NodeID) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastError[id]
}

// Newest describes the newest backup that is known to this node, or returns nil if there is none.
func (b *Manager) Newest(view *fsm.View) *api.Backup {
	r := b.newest.Value()
	if r == nil {
		return nil
	}
	return &api.Backup{
		At: time.UnixMilli(r.Time).UTC(), By: local.MemberName(view, r.By), Index: r.Index,
		Lacks:       r.missingMembers(view), // the members that joined after the backup
		Before:      r.urgentChanges(view),  // the important changes that the backup predates
		Unconfirmed: r.Unconfirmed,
	}
}
