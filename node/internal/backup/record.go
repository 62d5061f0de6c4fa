package backup

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// contentsSince is the command version from which members read Record.Contents.
const contentsSince = 7

// unconfirmedSince is the command version from which members read Record.Unconfirmed.
const unconfirmedSince = 11

// BeforeDKEK is in api.Backup.Before if the backup cannot be restored at all.
const BeforeDKEK = "the DKEK was made"

// Record describes a backup that a member wrote and verified, or sent completely to a caller.
type Record struct {
	Time        int64         `cbor:"1,keyasint"` // by the clock of that member, Unix milliseconds
	Incarnation uint64        `cbor:"2,keyasint"`
	Index       uint64        `cbor:"3,keyasint"`
	By          dkek.NodeID   `cbor:"4,keyasint"`
	Members     []dkek.NodeID `cbor:"5,keyasint"`
	// Contents is nil only if the backup is from before contentsSince.
	Contents *Contents `cbor:"6,keyasint,omitempty"`
	// Unconfirmed says that the backup was sent to a caller that does not confirm backups.
	Unconfirmed bool `cbor:"7,keyasint,omitempty"`
}

// Contents are the facts of a backup's state that a restore must not fall behind.
type Contents struct {
	Version uint64 `cbor:"1,keyasint"` // of commands
	DKEK    bool   `cbor:"2,keyasint"` // a sharing is proven
	Rules   int    `cbor:"3,keyasint"` // how many changes of rules there were
	// Rekeyed is the last epoch of the former DKEK, once that opens nothing in the state; else 0.
	Rekeyed uint64 `cbor:"4,keyasint,omitempty"`
	// Rebuilding says that keys and clients of the former cluster may be missing. Since command version 12.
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

// recordOf describes a backup of a state that has a cluster.
func recordOf(view *fsm.View, by dkek.NodeID, at int64) *Record {
	cluster, _ := view.Cluster()
	contents := contentsOf(view)
	r := &Record{Time: at, Incarnation: cluster.Incarnation, Index: view.Index(), By: by, Contents: &contents}
	for m := range view.Members() {
		r.Members = append(r.Members, m.ID)
	}
	return r
}

// forMembers returns a record, which may be nil, as all members can read it.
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

func (r *Record) sortKey() []uint64 { return []uint64{r.Incarnation, r.Index, uint64(max(r.Time, 0))} }

// missingMembers names the members that joined after the backup.
func (r *Record) missingMembers(view *fsm.View) (names []string) {
	for _, m := range local.SortedMembers(view) {
		if !slices.Contains(r.Members, m.ID) {
			names = append(names, m.Name)
		}
	}
	return names
}

// urgentChanges names the changes since the backup that impair a restore, and of which the status warns at
// once. Whether the backup is behind at all is decided by [fsm.View.BackupDigest].
func (r *Record) urgentChanges(view *fsm.View) (changes []string) {
	cluster, ok := view.Cluster()
	if !ok {
		return nil
	}
	now := contentsOf(view)
	then := Contents{Version: contentsSince - 1, DKEK: now.DKEK, Rules: now.Rules} // nothing else is known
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
		{now.Rekeyed == 0 && then.DKEK && now.DKEK && !view.RewrapDue() && !r.safetyFacts(view).UnderCurrent, "the keys were wrapped under the new DKEK"},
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

// safetyFacts says which DKEKs of a state open the backup. r may be nil.
func (r *Record) safetyFacts(view *fsm.View) safety.Backup {
	proven, ok := view.ProvenSharing()
	if r == nil || !ok || r.Contents != nil && !r.Contents.DKEK {
		return safety.Backup{}
	}
	rekeyed := cmp.Or(r.Contents, &Contents{}).Rekeyed
	if proven.Plan.Former == nil || rekeyed == proven.Plan.Former.Epoch {
		return safety.Backup{Known: true, UnderCurrent: true}
	}
	end := rewrapEnd(view, proven.KCV)
	sameHistory := r.Incarnation == end[0] || r.Incarnation == view.Incarnation() // one in between may have begun with an older backup
	b := safety.Backup{Known: true, UnderCurrent: !view.RewrapDue() && sameHistory && slices.Compare(r.sortKey(), end) >= 0}
	if former, ok := view.FormerSharing(); ok { // an older backup may be under the DKEK before that one
		cluster, _ := view.Cluster()
		b.UnderFormer = former.Plan.Former == nil || rekeyed == former.Plan.Former.Epoch || r.Time >= cluster.Replaced
	}
	return b
}

// rewrapEnd returns the incarnation and the index at which the last rewrap under a DKEK ended. If the state has forgotten
// that ceremony, it returns a later position.
func rewrapEnd(view *fsm.View, kcv dkek.KCV) []uint64 {
	var end []uint64
	var last uint64
	for c := range view.CeremoniesExceptKeyUses() {
		if last = max(last, c.Closed); c.Kind != fsm.CeremonyRewrap || c.Outcome != fsm.OutcomeSuccess {
			continue
		}
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Source.KCV == kcv && (end == nil || c.Closed > end[1]) {
			end = []uint64{o.Incarnation, c.Closed}
		}
	}
	if cluster, _ := view.Cluster(); end == nil {
		return []uint64{cluster.Incarnation, min(last, view.Index())}
	}
	return end
}

// SafetyFacts says which DKEKs of a state open the newest backup.
func (b *Manager) SafetyFacts(view *fsm.View) safety.Backup {
	return b.newest.Value().safetyFacts(view)
}
