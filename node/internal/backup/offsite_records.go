package backup

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An off-site backup is one that a remote caller has downloaded and confirmed storing. It is what remains if
// all nodes are lost. This file tracks the newest one of any caller, and the newest one of each fetcher, a client whose
// role is to download backups.
//
// A backup's digest is a hash of the state in it. The backup is current as long as the replicated state has
// the same digest.

// fetchersTimeout limits a call of [MethodFetchers].
const fetchersTimeout = time.Second

// A sentRecord describes a backup that was sent to a caller. Members exchange the newest one that a
// remote caller confirmed. That is separate from [Report], their message about the newest backup of any kind.
type sentRecord struct {
	Record   Record    `cbor:"1,keyasint"`
	Digest   dkek.Hash `cbor:"2,keyasint"` // see [fsm.View.BackupDigest]
	Versions int       `cbor:"3,keyasint"` // number of key versions, including destroyed ones
	StoredBy string    `cbor:"4,keyasint"` // name of the caller that confirmed it
	// HasMissingKeys is copied from the confirmation, and is set only within [fetcherRecords].
	HasMissingKeys bool   `cbor:"6,keyasint,omitempty"`
	MissingKeys    string `cbor:"7,keyasint,omitempty"` // likewise, from [backuppolicy.MissingKeysSince]
}

// isOnMembersMachine reports whether r is the record of a fetcher that runs on a member's machine. Its backup would be
// lost with the nodes, so r describes one that restores nothing: it has no digest, and its contents have no DKEK.
func (r sentRecord) isOnMembersMachine() bool { return r.StoredBy != "" && r.Digest == dkek.Hash{} }

// mayBeOnMembersMachine reports whether r describes a backup that is not known to be on another machine than the
// members'. A node that has checked this removes the record's list of members, which is otherwise never empty, and
// which no release reads. Unlike a new field, that mark survives storage and forwarding by release 0.8.0.
func (r sentRecord) mayBeOnMembersMachine() bool { return len(r.Record.Members) > 0 }

// fetcherRecords holds the newest backup that each fetcher has confirmed, by the client's fingerprint.
type fetcherRecords map[dkek.Fingerprint]sentRecord

// offsiteRecords is the content of the file of off-site backups. Members exchange its two parts in separate RPCs.
type offsiteRecords struct {
	sentRecord                // the newest backup that any remote caller has confirmed, or zero
	Fetchers   fetcherRecords `cbor:"5,keyasint,omitempty"` // replaced on each change, since readers share it
}

// fetchersOf returns the clients in view that have the role fetcher.
func fetchersOf(view *fsm.View) (fetchers []*fsm.Client) {
	for c := range view.Clients() {
		if c.Role == fsm.RoleFetcher {
			fetchers = append(fetchers, c)
		}
	}
	return fetchers
}

// supersedes reports whether r should replace old. A record of an incarnation after that of view is always replaced.
// The cluster has then returned to an earlier incarnation, and the record would block all further ones.
func (r *sentRecord) supersedes(old *sentRecord, view *fsm.View) bool {
	if r.StoredBy == "" {
		return false
	}
	order := slices.Compare(r.Record.sortKey(), old.Record.sortKey())
	// old may describe the same backup, but have arrived by an RPC that omits HasMissingKeys.
	addsMissingKeys := order == 0 && r.HasMissingKeys && !old.HasMissingKeys
	return old.Record.Incarnation > view.Incarnation() || order > 0 || addsMissingKeys
}

// recordOffsite stores newest as the newest off-site backup, and each of byCaller as the newest one of that fetcher,
// unless newer ones are known. It ignores callers that are not fetchers.
func (b *Manager) recordOffsite(newest sentRecord, byCaller fetcherRecords) {
	b.offsite.Update(func(stored *offsiteRecords) (changed bool) {
		view := b.node.View()
		if newest.supersedes(&stored.sentRecord, view) {
			stored.sentRecord, changed = newest, true
		}
		fetchers := fetcherRecords{} // omits the fetchers that have been removed
		for _, c := range fetchersOf(view) {
			record, reported := stored.Fetchers[c.Fingerprint], byCaller[c.Fingerprint]
			if reported.supersedes(&record, view) {
				record, changed = reported, true
			}
			if record.StoredBy != "" {
				fetchers[c.Fingerprint] = record
			}
		}
		if changed {
			stored.Fetchers = fetchers
		}
		return changed
	})
}

// attributeByName returns r as the record of the fetcher whose name it contains, or nil if another caller may have
// confirmed it. A file that release 0.6.0 or older wrote has only such a record.
func attributeByName(r sentRecord, view *fsm.View) fetcherRecords {
	cluster, ok := view.Cluster()
	isNamesake := func(o fsm.Operator) bool { return o.Name == r.StoredBy }
	if !ok || slices.ContainsFunc(cluster.Operators.Operators, isNamesake) {
		return nil
	}
	for _, c := range fetchersOf(view) {
		if c.Name == r.StoredBy && c.Index <= r.Record.Index { // otherwise, a previous client had the name
			return fetcherRecords{c.Fingerprint: r}
		}
	}
	return nil
}

// offsiteOf returns the newest backup that a fetcher is known to have confirmed, or zero.
func (b *Manager) offsiteOf(fetcher dkek.Fingerprint, view *fsm.View) sentRecord {
	stored := b.offsite.Value()
	if record, found := stored.Fetchers[fetcher]; found {
		return record
	}
	return attributeByName(stored.sentRecord, view)[fetcher] // an older release may have written the file
}

// refreshOffsite queries the other members for their newest off-site backups, and updates b.currentAt.
func (b *Manager) refreshOffsite(ctx context.Context, view *fsm.View) {
	// Preserve a fetcher's record from a file of an older release, before another caller's replaces it.
	b.recordOffsite(sentRecord{}, attributeByName(b.offsite.Value().sentRecord, view))

	var queries sync.WaitGroup
	if fetchersOf(view) != nil {
		queries.Go(func() { b.node.QueryOtherMembers(ctx, view, fetchersTimeout, b.queryFetchers) })
	}
	b.offsite.QueryMembers(ctx, view, func(_ dkek.NodeID, r sentRecord, err error) {
		if err == nil && b.isPlausible(&r.Record) {
			b.recordOffsite(r, attributeByName(r, view))
		}
	})
	queries.Wait()

	stored, digest := b.offsite.Value(), view.BackupDigest()
	b.mu.Lock()
	defer b.mu.Unlock()
	currentAt := map[dkek.Hash]int64{}
	for _, r := range append(slices.Collect(maps.Values(stored.Fetchers)), stored.sentRecord) {
		currentAt[r.Digest] = b.currentAt[r.Digest]
		if r.Digest == digest {
			currentAt[r.Digest] = b.node.AgreedTime().UnixMilli()
		}
	}
	b.currentAt = currentAt
}

// queryFetchers stores the fetchers' records of another member.
func (b *Manager) queryFetchers(ctx context.Context, member dkek.NodeID) {
	var records fetcherRecords
	if err := b.node.RequestReport(ctx, member, MethodFetchers, local.Empty{}, &records); err != nil {
		return
	}
	maps.DeleteFunc(records, func(_ dkek.Fingerprint, r sentRecord) bool { return !b.isPlausible(&r.Record) })
	b.recordOffsite(sentRecord{}, records)
}

// IsCopyStale reports whether a caller whose newest backup has the given digest should fetch another
// one. It also returns true if the backup is current but is not recorded as off-site, which happens if the
// caller's confirmation was lost. Fetching again repeats the confirmation, even in a cluster that never changes.
// For a fetcher, only its own confirmation counts, and is repeated once the fetcher's machine can be checked.
func (b *Manager) IsCopyStale(
	ctx context.Context, view *fsm.View, digest dkek.Hash, caller dkek.Fingerprint, from Machine,
) bool {
	if digest != view.BackupDigest() {
		return true
	}
	isRecorded := func() bool {
		if c, ok := view.Client(caller); ok && c.Role == fsm.RoleFetcher {
			record := b.offsiteOf(caller, view)
			if record.isOnMembersMachine() {
				return true // another download would not count either
			}
			needsCheck := record.mayBeOnMembersMachine() && b.canCheckMachine(from)
			return record.Digest == digest && !needsCheck
		}
		return b.offsite.Value().Digest == digest
	}
	if !isRecorded() {
		b.refreshOffsite(ctx, view)
	}
	return !isRecorded()
}
