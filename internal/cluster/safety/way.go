package safety

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// RecoveryMethod returns the simplest known way to bring the keys into a blank device.
func (f Facts) RecoveryMethod() api.RecoveryWay {
	switch {
	case f.DescribeShareShortage() == "":
		return api.ByShares
	case f.DescribeShareLoss() == "":
		return api.ByAbsentHolders
	}
	return f.fileRecoveryMethod(f.Former.isLost())
}

// fileRecoveryMethod returns the way that is left when the shares are too few.
func (f Facts) fileRecoveryMethod(formerLost bool) api.RecoveryWay {
	switch {
	case f.Current.HasFiles && f.reshareSuffices(formerLost):
		return api.ByReshare
	case f.Former.HasFiles && f.rebuildAdvice() != "":
		return api.ByRebuild
	}
	return api.ByNothingKnown
}

// reshareSuffices reports whether new shares of the DKEK in force would be enough. No reshare renews those of the former one.
func (f Facts) reshareSuffices(formerLost bool) bool { return !formerLost || !f.needsFormer() }

// DescribeShareShortage says why the shares could not fill a device with all keys now. It is empty if they could.
func (f Facts) DescribeShareShortage() string {
	switch {
	case !f.Current.Usable():
		return f.Current.describeShortage()
	case f.needsFormer() && !f.Former.Usable():
		return "the keys are not rewrapped yet, and too few holders answer with a share of the former DKEK"
	}
	return ""
}

// DescribeShareLoss says that too few shares are left, even if every member answers. Otherwise it is empty.
func (f Facts) DescribeShareLoss() string {
	var losses []string
	if d := f.Current; d.isLost() {
		left := d.Holders(ShareUnavailable)
		losses = append(losses, fmt.Sprintf("the DKEK cannot be put together any more: of epoch %d, %s left (%s), and %s needed",
			d.Epoch, words.Count(len(left), "holder is", "holders are"), strings.Join(left, ", "), words.Count(d.Threshold, "is", "are")))
	}
	if d := f.Former; d.isLost() && f.needsFormer() {
		losses = append(losses, fmt.Sprintf("the keys cannot be rewrapped: %s a share of the former DKEK, and it takes %d",
			words.Count(len(d.Holders(ShareUnavailable)), "member has", "members have"), d.Threshold))
	}
	return strings.Join(losses, "; ")
}

// RecoveryAdvice says how to follow [Facts.RecoveryMethod].
func (f Facts) RecoveryAdvice() string {
	switch f.RecoveryMethod() {
	case api.ByShares:
		return "the holders' shares fill a blank device: nodectl device replace --node NODE --reason TEXT"
	case api.ByAbsentHolders:
		return "bring more holders back. If their shares are lost for good: " + f.filesAdvice(!f.Former.Usable())
	}
	return "keep the devices, which have the keys. Unless lost shares can be brought back: " + f.filesAdvice(f.Former.isLost())
}

// filesAdvice describes fileRecoveryMethod. If no files are known, it says which would help: people may have some all the same.
func (f Facts) filesAdvice(formerLost bool) string {
	const reshare = "deal new shares from the escrow or share files of the DKEK in force (nodectl dkek reshare --at NODE=COUNT), " +
		"for which nodectl cluster change --escrow FILE or --at NODE=COUNT makes a plan"
	switch f.fileRecoveryMethod(formerLost) {
	case api.ByReshare:
		return reshare
	case api.ByRebuild:
		return f.rebuildAdvice()
	}
	var options []string
	if f.reshareSuffices(formerLost) {
		options = append(options, reshare)
	}
	if rebuild := f.rebuildAdvice(); rebuild != "" {
		options = append(options, rebuild)
	}
	if recoverable := f.countVersions(func(k KeyGroup) bool { return k.Under(f.Current.KCV) }); recoverable > 0 && !f.reshareSuffices(formerLost) {
		options = append(options, fmt.Sprintf("rebuild the cluster from the files of the new DKEK %v and a backup made now "+
			"(nodectl cluster setup --from), which brings back only the %s under that DKEK",
			f.Current.KCV, words.Count(recoverable, "key version")))
	}
	return "if there are such files, " + strings.Join(options, "; or ") +
		". Without them, make a new cluster with new keys while the devices work, and move to it what these keys protect"
}

// rebuildAdvice says how files of the former DKEK bring keys back. It is empty if they bring none.
func (f Facts) rebuildAdvice() string {
	recoverable, backup := f.countUnderFormer(), "make a backup now (nodectl cluster backup)"
	if recoverable == 0 {
		recoverable, backup = f.countVersions(func(k KeyGroup) bool { return k.Born != dkek.KCV{} }), "take the last backup from before step 4 of the rekey"
	}
	if recoverable == 0 || f.Former.KCV == (dkek.KCV{}) {
		return ""
	}
	text := fmt.Sprintf("keep the escrow or share files of the former DKEK %v, %s, and rebuild the cluster from both "+
		"(nodectl cluster setup --from, docs/repair/repair-everything.md)", f.Former.KCV, backup)
	if omitted := f.countVersions(func(KeyGroup) bool { return true }) - recoverable; omitted > 0 {
		text += fmt.Sprintf(", which leaves out %s made under the new DKEK", words.Count(omitted, "key version"))
	}
	return text
}

// BackupRecoveryKCV returns the DKEK whose known files open the newest backup, as a rebuild after the loss of all machines needs.
func (f Facts) BackupRecoveryKCV() (dkek.KCV, bool) {
	switch {
	case f.Current.HasFiles && f.Backup.UnderCurrent:
		return f.Current.KCV, true
	case f.Former.HasFiles && f.Backup.UnderFormer:
		return f.Former.KCV, true
	}
	return dkek.KCV{}, false
}

// EscrowDue reports whether a rekey is under way, and only files of the former DKEK are known.
func (f Facts) EscrowDue() bool {
	return f.Former.Threshold > 0 && f.Former.HasFiles && !f.Current.HasFiles
}

// FilesWarning says why people's files would not bring the keys back after a loss of shares or machines. It is empty if
// they would, and also if the shares are lost already: then no files can be made.
func (f Facts) FilesWarning() string {
	d := f.Current
	if d.Threshold == 0 || f.DescribeShareLoss() != "" {
		return ""
	}
	if d.HasFiles {
		return f.staleBackupWarning()
	}
	text := fmt.Sprintf("no escrow or export of the DKEK is known: after the loss of %s of %d, no device can be filled again, "+
		"not even from a backup. Give shares to people: nodectl dkek escrow (docs/tasks/escrow.md)",
		words.Count(len(d.Shares)-d.Threshold+1, "share"), len(d.Shares))
	if f.EscrowDue() {
		text += ". Keep the files of the former DKEK: in a new cluster, they open the backups from before step 4 of the rekey"
	}
	return text
}

// staleBackupWarning says that the DKEK was replaced, and the new one opens no known backup. Otherwise it is empty.
func (f Facts) staleBackupWarning() string {
	if f.Former.KCV == (dkek.KCV{}) || f.Backup.UnderCurrent || len(f.Keys) == 0 {
		return ""
	}
	remedy := "make a backup now (nodectl cluster backup)"
	if f.RewrapDue {
		remedy = "rewrap the keys (nodectl dkek rekey), then make a backup"
	}
	return "the new DKEK and its escrow or share files open no known backup: " + remedy + ", and keep any files of the former DKEK until then"
}
