package safety

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Every key is wrapped under a DKEK, which is reconstructed from the nodes' shares. If too few of those remain,
// recovery needs the share files that people hold from an escrow or export (DKEK.HasFiles):
//
//   - Files of the current DKEK allow a reshare, which deals new shares to the nodes of the existing cluster.
//   - Files of the former DKEK, which a rekey replaced, allow only a restore from a backup.
//
// The progress of a rekey determines which DKEK is needed (docs/tasks/rekey.md numbers its steps). Existing keys depend
// on the former DKEK until step 2 rewraps them under the current one. Either DKEK then recovers them, until step 4
// deletes the former wrapped keys.

// RecoveryMethod returns the simplest known method of restoring the keys to a blank device.
func (f Facts) RecoveryMethod() api.RecoveryWay {
	switch {
	case f.DescribeShareShortage() == "": // enough shares are available now
		return api.ByShares
	case f.DescribeShareLoss() == "": // there would be enough if every member responded
		return api.ByAbsentHolders
	}
	return f.fileRecoveryMethod(f.Former.isLost())
}

// fileRecoveryMethod returns how escrow or share files can recover the keys if the nodes have too few shares.
// formerLost specifies whether to treat the nodes' shares of the former DKEK as lost.
func (f Facts) fileRecoveryMethod(formerLost bool) api.RecoveryWay {
	switch {
	case f.Current.HasFiles && f.reshareSuffices(formerLost):
		return api.ByReshare
	case f.Former.HasFiles && f.restoreAdvice() != "": // a restore would recover at least one key
		return api.ByRebuild
	}
	return api.ByNothingKnown
}

// reshareSuffices reports whether new shares of the current DKEK would be enough to recover the keys. A reshare cannot
// renew the shares of the former DKEK.
func (f Facts) reshareSuffices(formerLost bool) bool { return !formerLost || !f.needsFormer() }

// DescribeShareShortage explains why the shares that are available now could not provision a device with all keys.
// It returns "" if they could.
func (f Facts) DescribeShareShortage() string {
	switch {
	case !f.Current.Usable():
		return f.Current.describeShortage()
	case f.needsFormer() && !f.Former.Usable():
		return "the keys are not rewrapped yet, and too few shares of the former DKEK are available"
	}
	return ""
}

// DescribeShareLoss returns a message if too few shares would remain even if every member responded, and otherwise "".
func (f Facts) DescribeShareLoss() string {
	var losses []string
	if d := f.Current; d.isLost() {
		remaining := "no share is left"
		if holders := d.Holders(ShareUnavailable); len(holders) > 0 { // includes the holders of available shares
			remaining = fmt.Sprintf("%s left (%s)",
				words.Count(len(holders), "share is", "shares are"), strings.Join(holders, ", "))
		}
		losses = append(losses, fmt.Sprintf(
			"the nodes can no longer reconstruct the DKEK to provision a device: %s, but %s needed (epoch %d)",
			remaining, words.Count(d.Threshold, "is", "are"), d.Epoch))
	}
	if d := f.Former; d.isLost() && f.needsFormer() {
		losses = append(losses, fmt.Sprintf(
			"the keys cannot be rewrapped: %s a share of the former DKEK, but the threshold is %d",
			words.Count(len(d.Holders(ShareUnavailable)), "member has", "members have"), d.Threshold))
	}
	return strings.Join(losses, "; ")
}

// RecoveryAdvice returns instructions for carrying out [Facts.RecoveryMethod].
func (f Facts) RecoveryAdvice() string {
	switch f.RecoveryMethod() {
	case api.ByShares:
		return hints.For(cause.RecoverByShares)
	case api.ByAbsentHolders:
		// If the absent holders never return, a former DKEK that is unusable now is lost.
		return "bring more share holders back online. If their shares are permanently lost: " +
			f.filesAdvice(!f.Former.Usable())
	}
	return "do not wipe the devices, which still have the keys. If the lost shares cannot be restored: " +
		f.filesAdvice(f.Former.isLost())
}

// filesAdvice returns instructions for the result of fileRecoveryMethod. If no suitable files are known, it describes
// the files that would help, because people may have some of which the cluster has no record.
func (f Facts) filesAdvice(formerLost bool) string {
	reshare := hints.For(cause.RecoverByReshare)
	switch f.fileRecoveryMethod(formerLost) {
	case api.ByReshare:
		return reshare
	case api.ByRebuild:
		return f.restoreAdvice()
	}

	var options []string
	if f.reshareSuffices(formerLost) {
		options = append(options, reshare)
	}
	if restore := f.restoreAdvice(); restore != "" {
		options = append(options, restore)
	}
	recoverable := f.countVersions(func(k KeyGroup) bool { return k.Under(f.Current.KCV) })
	if recoverable > 0 && !f.reshareSuffices(formerLost) {
		options = append(options,
			hints.For(cause.RecoverNewKeys, f.Current.KCV, words.Count(recoverable, "key version")))
	}
	return "if anyone has escrow or share files, " + strings.Join(options, "; or ") +
		". Otherwise, create a new cluster with new keys, and migrate everything that depends on the old keys " +
		"while the devices still work"
}

// restoreAdvice explains how to recover keys by restoring a new cluster from files of the former DKEK. It returns "" if
// those files would recover no key.
func (f Facts) restoreAdvice() string {
	recoverable, backup := f.countUnderFormer(), hints.For(cause.BackupNeeded)
	if recoverable == 0 {
		// Only an older backup can still have keys under the former DKEK. Born is the check value of a version's first
		// DKEK, and is set only if a rekey has replaced that DKEK.
		recoverable = f.countVersions(func(k KeyGroup) bool { return k.Born != dkek.KCV{} })
		backup = "find the last backup from before step 4 of the rekey"
	}
	if recoverable == 0 || f.Former.KCV == (dkek.KCV{}) {
		return ""
	}
	text := fmt.Sprintf("keep the escrow or share files of the former DKEK %v, %s, and %s", f.Former.KCV, backup,
		hints.For(cause.RecoverOldKeys))
	if omitted := f.countVersions(func(KeyGroup) bool { return true }) - recoverable; omitted > 0 {
		text += fmt.Sprintf(", which leaves out %s created under the new DKEK", words.Count(omitted, "key version"))
	}
	return text
}

// BackupRecoveryKCV returns the check value of a DKEK that has known files and unwraps the keys in the newest backup.
// A restore after the loss of all machines needs such a DKEK. The result is false if there is none.
func (f Facts) BackupRecoveryKCV() (dkek.KCV, bool) {
	switch {
	case f.Current.HasFiles && f.Backup.UnderCurrent:
		return f.Current.KCV, true
	case f.Former.HasFiles && f.Backup.UnderFormer:
		return f.Former.KCV, true
	}
	return dkek.KCV{}, false
}

// EscrowDue reports whether a rekey is under way, and only files of the former DKEK are known. The rekey counts as
// under way until the former DKEK is retired, after which that DKEK has no shares and no threshold.
func (f Facts) EscrowDue() bool {
	return f.Former.Threshold > 0 && f.Former.HasFiles && !f.Current.HasFiles
}

// FilesWarning explains why the known escrow or share files would not recover the keys after a loss of shares or
// machines. It returns "" if they would. It also returns "" if there is no DKEK or its shares are already lost, because
// no files can be created then.
func (f Facts) FilesWarning() string {
	d := f.Current
	if d.Threshold == 0 || f.DescribeShareLoss() != "" {
		return ""
	}
	if d.HasFiles {
		return f.staleBackupWarning()
	}
	text := fmt.Sprintf("no escrow or export of the DKEK is known: if the nodes lose %s of %d, "+
		"no device can be replaced and no backup can recover the keys. %s",
		words.Count(len(d.Shares)-d.Threshold+1, "share"), len(d.Shares), hints.For(cause.NoEscrow))
	if f.EscrowDue() {
		text += ". Keep the files of the former DKEK: you need them to restore the cluster " +
			"from a backup made before step 4 of the rekey"
	}
	return text
}

// staleBackupWarning returns a warning if the DKEK of a cluster with keys was replaced, and no backup under the new
// DKEK is known. Otherwise it returns "".
func (f Facts) staleBackupWarning() string {
	if f.Former.KCV == (dkek.KCV{}) || f.Backup.UnderCurrent || len(f.Keys) == 0 {
		return ""
	}
	remedy := hints.For(cause.BackupNeeded)
	if f.RewrapDue {
		remedy = hints.For(cause.BackupNeedsRewrap)
	}
	return "no known backup can be restored with the new DKEK or its escrow or share files: " + remedy +
		", and keep any files of the former DKEK until then"
}
