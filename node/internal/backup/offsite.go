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

// overdueDelay is how much longer than [backuppolicy.Delay] a change may wait for an off-site backup
// before the status warns. It applies if the cluster has a fetcher, a client whose role is to download
// backups.
const overdueDelay = 15 * time.Minute

// A sentRecord describes a backup that was sent to a caller. Members exchange the newest one that a
// remote caller confirmed. They use a separate call for that, since older releases refuse unknown
// fields in a [Report].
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

// refreshOffsite queries the other members for their newest off-site backup.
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
// one. It also returns true if the backup is current but is not recorded as off-site. That happens if
// the confirmation was lost, which an idle cluster would otherwise never correct.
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
// would therefore be lost if all nodes were. versions is the number of key versions in view that are not
// destroyed.
//
// The digest decides whether anything is missing. The audit records only supply the amount and the time.
func (b *Manager) OffsiteStatus(view *fsm.View, versions int) *api.Offsite {
	r := b.offsite.Value()
	loss := &api.Offsite{At: time.UnixMilli(r.Record.Time).UTC(), StoredBy: api.OneLine(r.StoredBy)}
	isReplayingLog := r.Record.Incarnation >= view.Incarnation() && r.Record.Index > view.Index()
	if isReplayingLog || r.Digest == view.BackupDigest() {
		return loss
	}

	if facts := r.Record.safetyFacts(view); r.StoredBy == "" || (!facts.UnderCurrent && !facts.UnderFormer) {
		// There is no off-site backup, or no remaining DKEK is known to unwrap its keys. Everything would be
		// lost.
		loss = new(api.Offsite)
		countChanges(loss, view, 0)
		loss.Versions = versions
	} else {
		countChanges(loss, view, r.Record.Index)
		if loss.AtLeast || loss.Since.IsZero() {
			loss.Since = time.UnixMilli(max(r.Record.Time, b.offsiteCurrentAt.Load())).UTC()
		}
		// A restore can bring back changes with a lower index that the off-site backup does not have.
		loss.AtLeast = loss.AtLeast || r.Record.Incarnation != view.Incarnation()
		loss.Versions = min(versions, max(loss.Versions, view.Count(fsm.TableVersions)-r.Versions))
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

// uncountedActions are the audit actions that do not count as changes. The records of a ceremony's
// opening, approvals and end are not counted either, because its effect has a record of its own.
var uncountedActions = []string{"audit more", "key abort", "key sign", "key decrypt", "key derive", "key mac"}

// countChanges sets Versions, Changes, Since and AtLeast from the audit records after a log index.
func countChanges(loss *api.Offsite, view *fsm.View, index uint64) {
	for oldest := range view.Audit(0) {
		if oldest.Seq > 1 && oldest.Index > index { // some of the records have been evicted
			loss.AtLeast, loss.Since = true, local.FromLogTime(oldest.Time)
		}
		break
	}
	for r := range view.Audit(0) {
		if r.Index <= index || slices.Contains(uncountedActions, r.Action) || strings.HasPrefix(r.Action, "ceremony ") {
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
