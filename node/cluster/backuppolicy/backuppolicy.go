// Package backuppolicy decides how soon one backup may follow another, and which backup files are retained. Nodes apply
// it to their backup directory, and so does the command that fetches backups. Its API may change in any release.
//
// Start with [Delay] and [Retention]. Whether a backup is out of date is decided by
// [fsm.View.BackupDigest].
package backuppolicy

import (
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// PollInterval is how often a remote caller checks whether its newest backup is out of date.
const PollInterval = 10 * time.Second

// Delay returns how long to wait after a backup of state before a change causes the next one. It is 30
// seconds for up to 10,000 keys of ten versions each, and grows in proportion beyond that, as the cost
// of a backup does.
//
// Pass the backup's state and not the current one. While keys are being created quickly, the delay for
// the current state can grow faster than time passes, which would postpone the next backup indefinitely.
func Delay(state *fsm.View) time.Duration {
	keys := max(10_000, state.Count(fsm.TableKeys), state.Count(fsm.TableVersions)/10)
	return time.Duration(keys) * 3 * time.Millisecond
}

// MissingKeysSince is the command version from which a fetcher reports the names of missing key versions, and nodes
// store them. Nodes that do not support this version reject a request or a file with that field.
const MissingKeysSince = 15

// MaxIncarnations is the number of incarnations, including its latest, of which a member's last backup is retained.
const MaxIncarnations = 10

// A File is a backup file.
type File struct {
	Name        string
	Time        time.Time // when the backup was made
	Incarnation uint64    // the incarnation of the saved state, which grows with each recovery or restore
	Index       uint64    // the log index of the saved state
	// Member identifies the member that wrote the file. If it is empty, the file is no member's last backup.
	Member string
}

// A Retention describes the scheduled history: Keep backups, at least Interval apart. Both must be positive.
//
// Backups are also made after changes, and a burst of those must not displace the older backups. The first
// file counts as scheduled, and so does each file made at least Interval after the previous scheduled one.
//
// The methods accept the files of one cluster in the order in which they were written.
type Retention struct {
	Interval time.Duration
	Keep     int
}

// scheduled returns the positions of the files that form the scheduled history. Deleting any of the
// other files does not change that history, so it needs no marks in the files or their names.
func (r Retention) scheduled(files []File) (positions []int) {
	var last time.Time
	for i, f := range files {
		if i == 0 || r.isDueAfter(last, f.Time) {
			positions, last = append(positions, i), f.Time
		}
	}
	return positions
}

// isDueAfter reports whether an interval has passed since last, or the clock was set back.
func (r Retention) isDueAfter(last, now time.Time) bool {
	return now.Sub(last) >= r.Interval || now.Before(last)
}

// IsDue reports whether the scheduled history needs another backup, even if nothing has changed.
func (r Retention) IsDue(files []File, now time.Time) bool {
	positions := r.scheduled(files)
	return len(positions) == 0 || r.isDueAfter(files[positions[len(positions)-1]].Time, now)
}

// Expired returns the files that the history no longer needs. It does not read them, so only those that a
// backupdiff.Pruner returns may be deleted. The first of these rules that applies to a file decides:
//
//  1. The newest file and the last Keep scheduled backups are retained.
//  2. Each member's last backup of an incarnation is retained, for that member's latest [MaxIncarnations]. A recovery
//     or restore can return to an older state, so such a file may contain keys that are in no later backup.
//  3. A file that was written before all the retained scheduled backups expires.
//  4. The last file of an incarnation is retained, even if rule 2 does not cover it.
//  5. The other files expire, oldest first, while more than Keep files remain.
func (r Retention) Expired(files []File) (expired []File) {
	history := r.scheduled(files)
	history = history[max(0, len(history)-r.Keep):]
	isMembersLast := lastOfIncarnations(files)
	for i := range len(files) - 1 {
		if _, inHistory := slices.BinarySearch(history, i); inHistory || isMembersLast[i] {
			continue
		}
		precedesHistory := len(history) == 0 || i < history[0]
		sameIncarnation := func(f File) bool { return f.Incarnation == files[i].Incarnation }
		precedesRestore := !slices.ContainsFunc(files[i+1:], sameIncarnation)
		tooManyRemain := len(files)-len(expired) > r.Keep
		if precedesHistory || (tooManyRemain && !precedesRestore) {
			expired = append(expired, files[i])
		}
	}
	return expired
}

// lastOfIncarnations returns the positions of each member's last file in each of its latest [MaxIncarnations]. Members
// are considered separately, so that one which reports false incarnations or indexes displaces only its own files.
func lastOfIncarnations(files []File) map[int]bool {
	byMember := map[string]map[uint64]int{} // the position of the last file, by member and incarnation
	for i, f := range files {
		if f.Member == "" {
			continue
		}
		if byMember[f.Member] == nil {
			byMember[f.Member] = map[uint64]int{}
		}
		// The index decides, because the order of the files depends on a clock.
		if last, found := byMember[f.Member][f.Incarnation]; !found || f.Index >= files[last].Index {
			byMember[f.Member][f.Incarnation] = i
		}
	}

	positions := map[int]bool{}
	for _, byIncarnation := range byMember {
		incarnations := slices.Sorted(maps.Keys(byIncarnation))
		for _, incarnation := range incarnations[max(0, len(incarnations)-MaxIncarnations):] {
			positions[byIncarnation[incarnation]] = true
		}
	}
	return positions
}
