package backup

import (
	"cmp"
	"os"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
)

// writeSurvivorBackup writes a backup of the local state if the node has no quorum, and the state has changed since
// the node's last backup. If the other members are lost for good, a restore then has the changes that were still
// waiting for the schedule. The state does not change without a quorum, so an outage causes one such backup.
//
// The caller must have checked that the node is not fenced, and that a quorum has confirmed its state since the start.
func (b *Manager) writeSurvivorBackup(member string, now time.Time) error {
	if b.node.HasQuorum() {
		return nil
	}
	return b.writeLocalState(member, now)
}

// writeLocalState writes a backup of the state that this node has applied, unless the directory already has that
// state or a later one. It requires no quorum.
func (b *Manager) writeLocalState(member string, now time.Time) error {
	view, ok := b.committedView()
	if !ok {
		return nil
	}
	files, err := b.listFiles(member, now)
	if err != nil {
		return err
	}
	// Retention prefers the newest file, so a backup of an older state could displace a better one.
	isAhead := func(f backuppolicy.File) bool {
		return cmp.Or(cmp.Compare(f.Incarnation, view.Incarnation()), cmp.Compare(f.Index, view.Index())) > 0
	}
	if slices.ContainsFunc(files, isAhead) {
		return nil
	}

	confirmedAt := b.confirmationTime(view, now)
	nameTime := confirmedAt
	if len(files) > 0 {
		last := files[len(files)-1]
		if record := b.verifyAndRecordFile(last.Name); record != nil && b.last.digest == view.BackupDigest() {
			return nil
		}
		// The last confirmation may be the one for that file. The new name must sort after it, or the new backup
		// would overwrite the file or be pruned in its favour.
		if next := last.Time.Add(time.Second); nameTime.Before(next) {
			nameTime = next
		}
	}
	return b.storeFile(view, member, nameTime, confirmedAt)
}

// HasCurrentFile reports whether this node's backup directory has a verified backup with every change in view.
func (b *Manager) HasCurrentFile(view *fsm.View) bool {
	last := b.published.Load()
	if last == nil || last.digest != view.BackupDigest() {
		return false
	}
	_, err := os.Stat(b.path(last.name))
	return err == nil
}

// committedView returns the state that this node has applied from its log. It returns false if the node serves a
// stand-in view, or if its host program was rolled back. A read barrier would rule out both, but requires a quorum.
func (b *Manager) committedView() (*fsm.View, bool) {
	m, err := b.node.Membership()
	if err != nil {
		return nil, false
	}
	view := m.State.State() // read before the checks, so that they detect a concurrent rollback
	if log, hosted := b.node.HostLog(); hosted && log.HostRestoredErr() != nil {
		return nil, false
	}
	return view, !m.State.LagsBehind(view)
}

// confirmationTime returns when a quorum last confirmed view. The other members may have continued without this
// node, so a later date would overstate what the backup contains.
//
// The last command in view counts as a confirmation, because a quorum committed it after all earlier ones. Without
// that, a node whose read barriers were rare or failing would date its backup before others that it supersedes.
func (b *Manager) confirmationTime(view *fsm.View, now time.Time) time.Time {
	confirmedAt := now.Add(-b.node.ViewAge(view))
	lastCommandAt := time.UnixMilli(view.Time()) // by another member's clock, which may be ahead
	if lastCommandAt.After(confirmedAt) && !lastCommandAt.After(now) {
		return lastCommandAt
	}
	return confirmedAt
}
