package backup

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file summarises a backup in a [Record], and compares that summary with the current state.
//
// A backup contains wrapped keys, so it is useful only while a DKEK that unwraps them exists. A rekey
// changes which DKEK that is, in three stages:
//
//  1. A sharing of the new DKEK is proven. Its Plan.Former identifies the replaced (former) DKEK.
//  2. A rewrap ceremony wraps the keys under the new DKEK. Until then, [fsm.View.RewrapDue] is true.
//  3. The former DKEK is retired, and the cluster can no longer unwrap the keys in older backups.

// lastVersionWithoutContents is the highest command version of a backup whose stored [Record] may have no Contents.
const lastVersionWithoutContents = 6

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
	// Contents is nil only in a stored record of a backup up to lastVersionWithoutContents.
	Contents *Contents `cbor:"6,keyasint,omitempty"`
	// Unconfirmed is true if the backup was sent to a caller that does not confirm storing backups.
	Unconfirmed bool `cbor:"7,keyasint,omitempty"`
}

// Contents holds the properties of a backup's state that a restore should not roll back.
type Contents struct {
	Version uint64 `cbor:"1,keyasint"` // command version
	DKEK    bool   `cbor:"2,keyasint"` // whether the cluster has a DKEK, that is, a proven sharing
	Rules   int    `cbor:"3,keyasint"` // number of changes to approval rules
	// Rekeyed identifies the last rekey by the last epoch of the DKEK that it replaced, so a later rekey has
	// a greater value. It is 0 if there was no rekey, or while any key is still wrapped under the former DKEK.
	Rekeyed uint64 `cbor:"4,keyasint,omitempty"`
	// Rebuilding is true if the cluster was being rebuilt, so that keys and clients of the previous cluster
	// may be missing.
	Rebuilding bool `cbor:"5,keyasint,omitempty"`
}

func contentsOf(view *fsm.View) Contents {
	c := Contents{Rules: view.Count(fsm.TableRules), Rebuilding: view.Rebuilding()}
	if cluster, ok := view.Cluster(); ok {
		c.Version = cluster.Version
	}
	proven, hasDKEK := view.ProvenSharing()
	c.DKEK = hasDKEK
	counts := view.RekeyCounts()
	// Count the key versions that are wrapped only under the former DKEK, and those that are wrapped under both.
	versionsUnderFormer := counts.NotRewrapped + counts.FormerBlobs
	if hasDKEK && proven.Plan.Former != nil && versionsUnderFormer == 0 {
		c.Rekeyed = proven.Plan.Former.Epoch
	}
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
	current := contentsOf(view)

	// A record without Contents only reveals that its command version is low. Assume the same DKEK and rules.
	saved := Contents{Version: lastVersionWithoutContents, DKEK: current.DKEK, Rules: current.Rules}
	if r.Contents != nil {
		saved = *r.Contents
	}

	// After a rewrap, current.Rekeyed stays 0 while any key is wrapped under both DKEKs, so comparing that field
	// misses the rewrap. In that period, report it if it is done and the backup is not under the current DKEK.
	predatesRewrap := false
	if current.Rekeyed == 0 && saved.DKEK && current.DKEK {
		predatesRewrap = !view.RewrapDue() && !r.safetyFacts(view).UnderCurrent
	}

	for _, change := range []struct {
		happened bool
		text     string
	}{
		{current.DKEK && !saved.DKEK, BeforeDKEK},
		{cluster.Incarnation > r.Incarnation, "the cluster was recovered or restored"},
		{current.Rekeyed > saved.Rekeyed, "the DKEK was replaced"},
		{predatesRewrap, "the keys were wrapped under the new DKEK"},
		{saved.Rebuilding && !current.Rebuilding, "the rebuild was finished"},
		{current.Rules > saved.Rules, "a rule was changed"},
		{current.Version > saved.Version, "the command version was raised"},
	} {
		if change.happened {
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
		// There was no rekey, or the last one was already complete in the backup.
		return safety.Backup{Known: true, UnderCurrent: true}
	}

	// The DKEK has been replaced. The backup is under the new one if it was created after the rewrap, in an
	// incarnation that is known to include the rewrap: the one in which it ran, or the current one. An incarnation
	// between those two may have started with the restore of a backup from before the rewrap.
	rewrapIncarnation, rewrapIndex := rewrapEnd(view, proven.KCV)
	sameHistory := r.Incarnation == rewrapIncarnation || r.Incarnation == view.Incarnation()
	afterRewrap := slices.Compare(r.sortKey(), []uint64{rewrapIncarnation, rewrapIndex}) >= 0
	facts := safety.Backup{Known: true, UnderCurrent: !view.RewrapDue() && sameHistory && afterRewrap}

	if former, ok := view.FormerSharing(); ok {
		// The former DKEK unwraps the backup's keys, unless they are under an even older DKEK. That is ruled out
		// if there has been only one rekey, if the rekey before the last was complete in the backup, or if the
		// backup was created after the last rekey, whose time is cluster.Replaced.
		cluster, _ := view.Cluster()
		onlyOneRekey := former.Plan.Former == nil
		hasPreviousRekey := !onlyOneRekey && rekeyed == former.Plan.Former.Epoch
		createdAfterLastRekey := r.Time >= cluster.Replaced
		facts.UnderFormer = onlyOneRekey || hasPreviousRekey || createdAfterLastRekey
	}
	return facts
}

// rewrapEnd returns the incarnation and the log index at which the last successful rewrap under the DKEK
// with check value kcv ended.
//
// The state retains only recent ceremonies. If the rewrap is not among them, rewrapEnd returns the end of the
// latest ceremony. That position is later, so a backup is never wrongly taken to follow the rewrap.
func rewrapEnd(view *fsm.View, kcv dkek.KCV) (incarnation, index uint64) {
	found := false
	var lastClosedIndex uint64
	for c := range view.CeremoniesExceptKeyUses() {
		// c.Closed is the log index at which the ceremony ended, and c.Open is its encoded request.
		lastClosedIndex = max(lastClosedIndex, c.Closed)
		if c.Kind != fsm.CeremonyRewrap || c.Outcome != fsm.OutcomeSuccess {
			continue
		}
		request, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || request.Source.KCV != kcv {
			continue
		}
		if !found || c.Closed > index {
			incarnation, index, found = request.Incarnation, c.Closed, true
		}
	}
	if !found {
		cluster, _ := view.Cluster()
		return cluster.Incarnation, min(lastClosedIndex, view.Index())
	}
	return incarnation, index
}

// SafetyFacts reports which DKEKs of view are known to unwrap the keys in the newest backup.
func (b *Manager) SafetyFacts(view *fsm.View) safety.Backup {
	return b.newest.Value().safetyFacts(view)
}
