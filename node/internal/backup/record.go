package backup

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// contentsSince is the first command version at which all members can decode Record.Contents.
const contentsSince = 7

// unconfirmedSince is the first command version at which all members can decode Record.Unconfirmed.
const unconfirmedSince = 11

// BeforeDKEK appears in api.Backup.Before if the backup predates the DKEK (device key encryption key).
// Such a backup cannot be restored at all.
const BeforeDKEK = "the DKEK was made"

// Record describes a backup that a member wrote and verified, or sent completely to a caller.
type Record struct {
	Time        int64         `cbor:"1,keyasint"` // creation time by that member's clock, in Unix milliseconds
	Incarnation uint64        `cbor:"2,keyasint"` // grows with each recovery or restore of the cluster
	Index       uint64        `cbor:"3,keyasint"` // log index of the backup's state
	By          dkek.NodeID   `cbor:"4,keyasint"` // member that created the backup
	Members     []dkek.NodeID `cbor:"5,keyasint"` // members in the backup's state
	// Contents is nil only if the backup is from before contentsSince.
	Contents *Contents `cbor:"6,keyasint,omitempty"`
	// Unconfirmed is true if the backup was sent to a caller that does not confirm storing backups.
	Unconfirmed bool `cbor:"7,keyasint,omitempty"`
}

// Contents holds the properties of a backup's state that a restore should not roll back.
type Contents struct {
	Version uint64 `cbor:"1,keyasint"` // command version
	DKEK    bool   `cbor:"2,keyasint"` // whether the cluster has a DKEK, that is, a proven sharing
	Rules   int    `cbor:"3,keyasint"` // number of changes to approval rules
	// Rekeyed is the last epoch of the former DKEK, if the DKEK has been replaced and no key in the state is
	// wrapped under the former one any more. Otherwise it is 0.
	Rekeyed uint64 `cbor:"4,keyasint,omitempty"`
	// Rebuilding is true if the cluster was being rebuilt, so that keys and clients of the previous cluster
	// may be missing. It requires command version 12.
	Rebuilding bool `cbor:"5,keyasint,omitempty"`
}

func contentsOf(view *fsm.View) Contents {
	c := Contents{Rules: view.Count(fsm.TableRules), Rebuilding: view.Rebuilding()}
	if cluster, ok := view.Cluster(); ok {
		c.Version = cluster.Version
	}
	proven, ok := view.ProvenSharing()
	if counts := view.RekeyCounts(); ok && proven.Plan.Former != nil && counts.NotRewrapped+counts.FormerBlobs == 0 {
		c.Rekeyed = proven.Plan.Former.Epoch
	}
	c.DKEK = ok
	return c
}

// recordOf returns the record for a backup of view, which must contain a cluster. The time at is in Unix
// milliseconds.
func recordOf(view *fsm.View, by dkek.NodeID, at int64) *Record {
	cluster, _ := view.Cluster()
	contents := contentsOf(view)
	r := &Record{Time: at, Incarnation: cluster.Incarnation, Index: view.Index(), By: by, Contents: &contents}
	for m := range view.Members() {
		r.Members = append(r.Members, m.ID)
	}
	return r
}

// forMembers returns r without the fields that some members may be unable to decode at the cluster's
// command version. It does not modify r, which may be nil.
func (r *Record) forMembers(view *fsm.View) *Record {
	version := contentsOf(view).Version
	if r == nil || version >= unconfirmedSince {
		return r
	}
	stripped := *r
	stripped.Unconfirmed = false
	if version < contentsSince {
		stripped.Contents = nil
	}
	return &stripped
}

// sortKey returns a key for [slices.Compare] that orders backups by their state, and then by creation
// time.
func (r *Record) sortKey() []uint64 { return []uint64{r.Incarnation, r.Index, uint64(max(r.Time, 0))} }

// missingMembers returns the names of the members that joined after the backup.
func (r *Record) missingMembers(view *fsm.View) (names []string) {
	for _, m := range local.SortedMembers(view) {
		if !slices.Contains(r.Members, m.ID) {
			names = append(names, m.Name)
		}
	}
	return names
}

// urgentChanges describes the changes since the backup that would impair a restore. The status warns of
// these immediately. To detect any change at all, use [fsm.View.BackupDigest].
func (r *Record) urgentChanges(view *fsm.View) (changes []string) {
	cluster, ok := view.Cluster()
	if !ok {
		return nil
	}
	now := contentsOf(view)

	// A record without Contents only reveals that it predates contentsSince. Assume the same DKEK and rules.
	then := Contents{Version: contentsSince - 1, DKEK: now.DKEK, Rules: now.Rules}
	if r.Contents != nil {
		then = *r.Contents
	}

	for _, change := range []struct {
		since bool
		text  string
	}{
		{now.DKEK && !then.DKEK, BeforeDKEK},
		{cluster.Incarnation > r.Incarnation, "the cluster was recovered or restored"},
		{now.Rekeyed > then.Rekeyed, "the DKEK was replaced"},
		{now.Rekeyed == 0 && then.DKEK && now.DKEK && !view.RewrapDue() && !r.safetyFacts(view).UnderCurrent,
			"the keys were wrapped under the new DKEK"},
		{then.Rebuilding && !now.Rebuilding, "the rebuild was finished"},
		{now.Rules > then.Rules, "a rule was changed"},
		{now.Version > then.Version, "the command version was raised"},
	} {
		if change.since {
			changes = append(changes, change.text)
		}
	}
	return changes
}

// safetyFacts reports whether the current and the former DKEK of view are known to unwrap the keys in
// the backup. It returns the zero value if r is nil, or if the backup or view has no DKEK.
func (r *Record) safetyFacts(view *fsm.View) safety.Backup {
	proven, ok := view.ProvenSharing()
	if r == nil || !ok || (r.Contents != nil && !r.Contents.DKEK) {
		return safety.Backup{}
	}
	rekeyed := cmp.Or(r.Contents, &Contents{}).Rekeyed
	if proven.Plan.Former == nil || rekeyed == proven.Plan.Former.Epoch {
		return safety.Backup{Known: true, UnderCurrent: true}
	}

	// The DKEK has been replaced. The backup is under the new one if it was created after the rewrap, which
	// wraps the keys under that DKEK. An incarnation between that of the rewrap and the current one does not
	// count, because it may have started from an older backup.
	end := rewrapEnd(view, proven.KCV)
	sameHistory := r.Incarnation == end[0] || r.Incarnation == view.Incarnation()
	b := safety.Backup{Known: true,
		UnderCurrent: !view.RewrapDue() && sameHistory && slices.Compare(r.sortKey(), end) >= 0}
	if former, ok := view.FormerSharing(); ok {
		// After two rekeys, an old backup may be under a DKEK that is even older than the former one.
		cluster, _ := view.Cluster()
		b.UnderFormer = former.Plan.Former == nil || rekeyed == former.Plan.Former.Epoch || r.Time >= cluster.Replaced
	}
	return b
}

// rewrapEnd returns the incarnation and the log index, in that order, at which the last successful
// rewrap under the DKEK with check value kcv ended. If that ceremony has been evicted from the state, it
// returns a later position.
func rewrapEnd(view *fsm.View, kcv dkek.KCV) []uint64 {
	var end []uint64
	var last uint64
	for c := range view.CeremoniesExceptKeyUses() {
		last = max(last, c.Closed)
		if c.Kind != fsm.CeremonyRewrap || c.Outcome != fsm.OutcomeSuccess {
			continue
		}
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Source.KCV == kcv &&
			(end == nil || c.Closed > end[1]) {
			end = []uint64{o.Incarnation, c.Closed}
		}
	}
	if cluster, _ := view.Cluster(); end == nil {
		return []uint64{cluster.Incarnation, min(last, view.Index())}
	}
	return end
}

// SafetyFacts reports which DKEKs of view are known to unwrap the keys in the newest backup.
func (b *Manager) SafetyFacts(view *fsm.View) safety.Backup {
	return b.newest.Value().safetyFacts(view)
}
