package backup

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/exchange"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file estimates which changes the off-site backups are missing.

// overdueDelay is how much longer than [backuppolicy.Delay] a change may wait for an off-site backup
// before the status warns. It applies if the cluster has a fetcher, a client whose role is to download
// backups.
const overdueDelay = 15 * time.Minute

// OffsiteStatus describes the changes in view that are missing from the off-site backups, and would therefore be lost
// if all nodes were. liveVersions is the number of key versions in view that are not destroyed.
//
// If the cluster has fetchers, the result describes the one that is furthest behind. Other callers do not count then,
// because a backup in an operator's working directory would hide that a fetcher has stopped.
func (b *Manager) OffsiteStatus(view *fsm.View, liveVersions int) *api.Offsite {
	fetchers := fetchersOf(view)
	if fetchers == nil {
		newest := b.offsite.Value().sentRecord
		loss := b.estimateLoss(view, &newest, liveVersions)
		b.discountLocalBackup(loss, view, &newest, liveVersions)
		loss.MayNeedFormerDKEK = newest.StoredBy != "" && newest.mayNeedFormerDKEK(view)
		return loss
	}

	type fetcherLoss struct {
		name   string
		newest sentRecord
		*api.Offsite
	}
	var losses []fetcherLoss
	mayNeedFormerDKEK := false
	for _, c := range fetchers {
		newest := b.offsiteOf(c.Fingerprint, view)
		loss := b.estimateLoss(view, &newest, liveVersions)
		loss.Overdue = b.isOverdue(view, c, loss)
		b.discountLocalBackup(loss, view, &newest, liveVersions)
		losses = append(losses, fetcherLoss{c.Name, newest, loss})
		mayNeedFormerDKEK = mayNeedFormerDKEK || newest.mayNeedFormerDKEK(view)
	}
	slices.SortFunc(losses, func(x, y fetcherLoss) int {
		return cmp.Or(cmp.Compare(severity(y.Offsite), severity(x.Offsite)), x.At.Compare(y.At),
			cmp.Compare(x.newest.Record.Time, y.newest.Record.Time), cmp.Compare(x.name, y.name))
	})

	status := losses[0].Offsite
	status.MayNeedFormerDKEK = mayNeedFormerDKEK
	for _, loss := range losses {
		status.Fetchers = append(status.Fetchers, api.OffsiteFetcher{
			Name: loss.name, Current: loss.Since.IsZero(), Overdue: loss.Overdue,
			HasMissingKeys: loss.newest.HasMissingKeys, MissingKeys: shorten(loss.newest.MissingKeys),
		})
	}
	return status
}

// discountLocalBackup changes loss to that of everything if the backup may be on a member's machine. StoredBy then
// names the caller although At is zero. Overdue is preserved, so that a fetcher that has not been upgraded yet raises
// no alert while it is on time.
func (b *Manager) discountLocalBackup(loss *api.Offsite, view *fsm.View, backup *sentRecord, liveVersions int) {
	if !backup.mayBeOnMembersMachine() {
		return
	}
	total := b.estimateLoss(view, &sentRecord{}, liveVersions)
	total.StoredBy, total.Overdue = api.OneLine(backup.StoredBy), loss.Overdue
	*loss = *total
}

// severity ranks a fetcher's loss: an overdue change is worse than a recent one, which is worse than none.
func severity(loss *api.Offsite) int {
	switch {
	case loss.Overdue:
		return 2
	case !loss.Since.IsZero():
		return 1
	}
	return 0
}

// isOverdue reports whether fetcher should by now have stored the first change of loss. A new fetcher gets the same
// time for the changes that precede its addition.
func (b *Manager) isOverdue(view *fsm.View, fetcher *fsm.Client, loss *api.Offsite) bool {
	deadline := b.node.AgreedTime().Add(-backuppolicy.Delay(view) - overdueDelay)
	// A time that a wrong clock put in the future must not suspend the warning until then.
	isRecent := func(t time.Time) bool { return !t.Before(deadline) && !exchange.IsInFuture(b.node, t.UnixMilli()) }
	if loss.Since.IsZero() || isRecent(loss.Since) {
		return false
	}
	for r := range view.Audit(0) {
		if r.Index == fetcher.Index {
			return !isRecent(local.FromLogTime(r.Time))
		}
	}
	return true // the record of the addition has been evicted
}

// mayNeedFormerDKEK reports whether the DKEK has been replaced, and either r is not known to be under the current one
// or an older backup has keys that r is missing. A backup of another incarnation may be under the DKEK of a rekey that
// a restore has undone.
func (r *sentRecord) mayNeedFormerDKEK(view *fsm.View) bool {
	proven, ok := view.ProvenSharing()
	if !ok || proven.Plan.Former == nil {
		return false
	}
	record := r.Record
	if r.isOnMembersMachine() {
		record.Contents = nil // only a marker, which would make the fetcher block the retirement permanently
	}
	return r.HasMissingKeys || record.Incarnation != view.Incarnation() || !record.safetyFacts(view).UnderCurrent
}

// estimateLoss describes the changes in view that are missing from one off-site backup, which is zero if none is known.
// The digest decides whether anything is missing. The audit records only supply the amount and the time.
func (b *Manager) estimateLoss(view *fsm.View, offsite *sentRecord, liveVersions int) *api.Offsite {
	record := &offsite.Record
	loss := &api.Offsite{At: time.UnixMilli(record.Time).UTC(), StoredBy: api.OneLine(offsite.StoredBy)}
	// Nothing is missing if the backup is current or newer than view. It can be newer while a restarted node replays
	// its log. Only within one incarnation does a later state include an earlier one.
	isAheadOfView := record.Incarnation == view.Incarnation() && record.Index > view.Index()
	if (isAheadOfView && !offsite.isOnMembersMachine()) || offsite.Digest == view.BackupDigest() {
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
			b.mu.Lock()
			loss.Since = time.UnixMilli(max(record.Time, b.currentAt[offsite.Digest])).UTC()
			b.mu.Unlock()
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
	return loss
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
