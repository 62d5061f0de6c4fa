package backup

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An off-site backup is one that a remote caller has downloaded and confirmed storing. It is what remains if
// all nodes are lost. This file tracks the newest one, and estimates which changes it is missing.
//
// A backup's digest is a hash of the state in it. The backup is current as long as the replicated state has
// the same digest.

// overdueDelay is how much longer than [backuppolicy.Delay] a change may wait for an off-site backup
// before the status warns. It applies if the cluster has a fetcher, a client whose role is to download
// backups.
const overdueDelay = 15 * time.Minute

// A sentRecord describes a backup that was sent to a caller. Members exchange the newest one that a
// remote caller confirmed. They use a separate RPC for that and not [Report], their message about the newest
// backup of any kind, because older releases reject unknown fields in a Report.
type sentRecord struct {
	Record   Record    `cbor:"1,keyasint"`
	Digest   dkek.Hash `cbor:"2,keyasint"` // see [fsm.View.BackupDigest]
	Versions int       `cbor:"3,keyasint"` // number of key versions, including destroyed ones
	StoredBy string    `cbor:"4,keyasint"` // name of the caller that confirmed it
}

// recordOffsite stores r as the newest off-site backup, unless a newer one is known.
func (b *Manager) recordOffsite(r sentRecord) {
	b.offsite.Update(func(newest *sentRecord) bool {
		isNewer := slices.Compare(r.Record.sortKey(), newest.Record.sortKey()) > 0
		if isNewer {
			*newest = r
		}
		return isNewer
	})
}

// refreshOffsite queries the other members for their newest off-site backup. If the newest one is current, it
// also records the time in b.offsiteCurrentAt.
func (b *Manager) refreshOffsite(ctx context.Context, view *fsm.View) {
	b.offsite.QueryMembers(ctx, view, func(_ dkek.NodeID, r sentRecord, err error) {
		if err == nil && b.isPlausible(&r.Record) {
			b.recordOffsite(r)
		}
	})
	if b.offsite.Value().Digest == view.BackupDigest() {
		b.offsiteCurrentAt.Store(b.node.Now().UnixMilli())
	}
}

// IsCopyStale reports whether a caller whose newest backup has the given digest should fetch another
// one. It also returns true if the backup is current but is not recorded as off-site, which happens if the
// caller's confirmation was lost. Fetching again repeats the confirmation, even in a cluster that never changes.
func (b *Manager) IsCopyStale(ctx context.Context, view *fsm.View, digest dkek.Hash) bool {
	if digest != view.BackupDigest() {
		return true
	}
	if b.offsite.Value().Digest != digest {
		b.refreshOffsite(ctx, view)
	}
	return b.offsite.Value().Digest != digest
}

// OffsiteStatus describes the changes in view that are missing from the newest off-site backup, and
// would therefore be lost if all nodes were. liveVersions is the number of key versions in view that are not
// destroyed.
//
// The digest decides whether anything is missing. The audit records only supply the amount and the time.
func (b *Manager) OffsiteStatus(view *fsm.View, liveVersions int) *api.Offsite {
	offsite := b.offsite.Value()
	record := &offsite.Record
	loss := &api.Offsite{At: time.UnixMilli(record.Time).UTC(), StoredBy: api.OneLine(offsite.StoredBy)}
	// Nothing is missing if the backup is current or newer than view. It can be newer while a restarted node replays
	// its log. The incarnation grows with each recovery or restore, so a backup from an earlier one is never newer.
	isAheadOfView := record.Incarnation >= view.Incarnation() && record.Index > view.Index()
	if isAheadOfView || offsite.Digest == view.BackupDigest() {
		return loss
	}

	exists := offsite.StoredBy != ""
	facts := record.safetyFacts(view)
	canUnwrap := facts.UnderCurrent || facts.UnderFormer // a DKEK that the cluster still has unwraps its keys
	if !exists || !canUnwrap {
		// Everything since the start of the log would be lost.
		loss = new(api.Offsite)
		countChanges(loss, view, 0 /* afterIndex */)
		loss.Versions = liveVersions
	} else {
		countChanges(loss, view, record.Index)
		if loss.AtLeast || loss.Since.IsZero() {
			// The time of the first missing change is unknown: its audit record may have been evicted (AtLeast), or
			// no change was counted. Use the last time at which the backup was known to be current.
			loss.Since = time.UnixMilli(max(record.Time, b.offsiteCurrentAt.Load())).UTC()
		}
		// After a recovery or restore, the counts are only lower bounds. The state can then include changes that
		// the backup does not have, but that countChanges skipped because they precede record.Index.
		loss.AtLeast = loss.AtLeast || record.Incarnation != view.Incarnation()
		// The growth of the table also reveals new versions whose audit records have been evicted.
		addedVersions := view.Count(fsm.TableVersions) - offsite.Versions
		loss.Versions = min(liveVersions, max(loss.Versions, addedVersions))
	}

	if loss.Versions+loss.Changes == 0 {
		loss.Changes = 1 // a change without an audit record of its own, such as a member's report
	}
	loss.Overdue = b.node.Now().Sub(loss.Since) > backuppolicy.Delay(view)+overdueDelay && hasFetcher(view)
	return loss
}

func hasFetcher(view *fsm.View) bool {
	for c := range view.Clients() {
		if c.Role == fsm.RoleFetcher {
			return true
		}
	}
	return false
}

// AddsKeyVersion reports whether an audit record represents the addition of one key version.
func AddsKeyVersion(r *fsm.AuditRecord) bool {
	return r.Action == "key create" || r.Action == "key rotate" || r.Action == "key import"
}

// uncountedActions are the audit actions that do not count as changes: the continuation of a long record
// ("audit more"), an aborted key creation, and operations with a key.
var uncountedActions = []string{"audit more", "key abort", "key sign", "key decrypt", "key derive", "key mac"}

// countChanges fills in loss from the audit records whose log index is greater than afterIndex. Versions
// counts the new key versions, Changes counts all other changes, and Since is the time of the first change.
//
// The state retains only the latest audit records. If relevant ones may have been evicted, AtLeast marks the
// counts as lower bounds, and Since is the time of the oldest remaining record.
func countChanges(loss *api.Offsite, view *fsm.View, afterIndex uint64) {
	const fromOldest = 0
	// Examine only the oldest retained record. If earlier records were evicted and this one is already past
	// afterIndex, some of the evicted ones may have been past it too.
	for oldest := range view.Audit(fromOldest) {
		if oldest.Seq > 1 && oldest.Index > afterIndex { // records are numbered from 1
			loss.AtLeast, loss.Since = true, local.FromLogTime(oldest.Time)
		}
		break
	}
	for r := range view.Audit(fromOldest) {
		// A ceremony's opening, approvals and end do not count, because its effect has a record of its own.
		isCeremonyStep := strings.HasPrefix(r.Action, "ceremony ")
		if r.Index <= afterIndex || slices.Contains(uncountedActions, r.Action) || isCeremonyStep {
			continue
		}
		if AddsKeyVersion(r) {
			loss.Versions++
		} else {
			loss.Changes++
		}
		if loss.Since.IsZero() {
			loss.Since = local.FromLogTime(r.Time)
		}
	}
}
