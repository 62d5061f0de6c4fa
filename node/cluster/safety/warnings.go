package safety

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Many of these warnings concern a rekey, which replaces the DKEK. A rekey deals shares of the new DKEK (step 1),
// rewraps the keys under it (step 2), and refills the devices with it (step 3). From step 1 on, Facts.Current
// describes the new DKEK, and Facts.Former the one that is being replaced.
//
// The "files" of a DKEK are the share files that people hold, from an escrow, an export or an import.

// Loss describes how the removal of a member would endanger the keys.
type Loss struct {
	Description, Remedy string
	// Acceptable reports whether operators may accept the loss. It is false if fewer holders than the threshold would
	// remain members, because the state machine rejects such a removal regardless of approvals.
	Acceptable bool
}

// RemovalLoss returns how a member's removal would leave too few shares to restore the keys, or nil. It counts the
// available shares of the other members only, so a member cannot hide a loss by not responding or by misreporting its
// own share. For keys that only lose their last device, see [Facts.DescribeLastDevice].
func (f Facts) RemovalLoss(id dkek.NodeID) *Loss {
	after := f.Without(id)
	// The shares of the former DKEK matter only until a rekey has rewrapped the keys under the current one.
	holdsFormer, holdsCurrent := f.RewrapDue && f.Former.hasHolder(id), f.Current.hasHolder(id)
	// Holders(ShareDamaged) lists every holder that is still a member, whatever the condition of its share.
	tooFewMembers := func(d DKEK) bool { return len(d.Holders(ShareDamaged)) < d.Threshold }
	belowThreshold := (holdsCurrent && tooFewMembers(after.Current)) || (holdsFormer && tooFewMembers(after.Former))
	loss := &Loss{Remedy: f.RecoveryAdvice(), Acceptable: !belowThreshold}

	switch lostKeys := f.describeLostLoadableKeys(id); {
	case holdsFormer && !after.Former.Usable():
		loss.Description = "the former DKEK could not be reconstructed: " + after.Former.describeShortage()
		if f.DescribeShareShortage() == "" {
			loss.Remedy = hints.For(cause.RemovalBeforeRewrap)
		}
	case holdsCurrent && !after.Current.Usable():
		loss.Description = "no device could be provisioned: " + after.Current.describeShortage()
		if f.Current.Usable() {
			loss.Remedy = hints.For(cause.TooFewHoldersLeft)
		}
	case after.DescribeShareShortage() != "" && lostKeys != "":
		loss.Description = "no device would serve " + lostKeys +
			", and none could be provisioned: " + after.DescribeShareShortage()
	default:
		return nil
	}
	return loss
}

// EscrowDueWarning is the warning that nodectl will stop a rekey, because share files are known for the former DKEK
// but not yet for the new one. See [Facts.EscrowDue].
var EscrowDueWarning = "people have files of the DKEK that is replaced, so a plan stops before step 3 of the rekey " +
	"unless the new DKEK has an escrow or an export: " + hints.For(cause.EscrowDue) +
	". Keys cannot be created or rotated while the rekey is stopped"

// WarningCauses maps warnings to their machine-readable causes, for those that have one. It compares exact texts, so
// the warnings must have been produced by this process.
func WarningCauses(warnings []string) map[string]api.Cause {
	if !slices.Contains(warnings, EscrowDueWarning) {
		return nil
	}
	return map[string]api.Cause{EscrowDueWarning: api.CauseEscrowDue}
}

// RekeyBlockers describes the problems that, unless resolved, will stop a rekey at step 3. That step refills the
// devices: it erases each card or token, and provisions it with the new DKEK.
func (f Facts) RekeyBlockers() (blockers []string) {
	if f.EscrowDue() {
		blockers = append(blockers, EscrowDueWarning)
	}
	refills := f.PendingRefills()
	for _, text := range slices.Concat(refills.Unavailable, refills.Failures) {
		blockers = append(blockers, "the rekey will stop at step 3: "+text)
	}
	return slices.Concat(blockers, refills.DescribeFailing(), f.LostRefillWarnings())
}

// LostRefillWarnings warns of the devices that a rekey has yet to refill, and that are recorded as lost.
func (f Facts) LostRefillWarnings() (warnings []string) {
	for _, d := range f.Devices {
		if d.Lost && f.awaitsRefill(d) {
			warnings = append(warnings, LostDeviceWarning(d.Name, d.Serial))
		}
	}
	return warnings
}

// CeremonyWarnings returns warnings for the approvers of a ceremony: its risks, and any loss that they would accept.
// recipients are the nodes that receive shares in the ceremony.
func (f Facts) CeremonyWarnings(req *fsm.CeremonyRequest, recipients []dkek.NodeID) (warnings []string) {
	add := func(texts ...string) { warnings = append(warnings, texts...) }
	addIf := func(when bool, texts ...string) {
		if when {
			add(texts...)
		}
	}
	noBackup := "no backup from before the rekey is known, and only a backup can recover keys that are rewrapped " +
		"incorrectly: " + hints.For(cause.NoBackupBeforeRekey)
	onlyFormerFiles := "only the former DKEK has escrow or share files, and they cannot restore a backup made after " +
		"the last device is reprovisioned: " + hints.For(cause.OnlyFormerFiles)

	for _, id := range recipients {
		d := f.device(id)
		if req.Kind == fsm.CeremonyProvision {
			addIf(d.Lost, LostDeviceWarning(d.Name, d.Serial))
			add(f.describeUnusableAfterProvision(id))
		}
	}
	switch {
	case req.Plan != nil && req.Plan.IsRekey():
		// The ceremony starts a rekey. Predict the problems of step 3 now, before the DKEK is replaced.
		addIf(!f.Backup.UnderCurrent, noBackup)
		afterDeal := f.AfterRekeyDeal()
		add(slices.Concat(afterDeal.RefillOutages(), afterDeal.RekeyBlockers())...)
	case req.Kind == fsm.CeremonyRewrap:
		addIf(!f.Backup.Known, noBackup)
	case req.Kind == fsm.CeremonyProvision && len(recipients) == 1 && f.awaitsRefill(f.device(recipients[0])):
		// The ceremony refills one device as part of a rekey.
		refills := f.PendingRefills()
		add(f.DescribeRefillOutage(recipients[0]))
		addIf(f.EscrowDue(), onlyFormerFiles)
		addIf(f.Current.HasFiles, f.staleBackupWarning())
		// Failures and Loading are the reasons not to erase another device yet.
		addIf(f.device(recipients[0]).isHardware(), slices.Concat(refills.Failures, refills.Loading)...)
	case req.Retire != dkek.KCV{}: // a reshare that erases the shares of the former DKEK
		add(f.staleBackupWarning())
		addIf(f.EscrowDue(), onlyFormerFiles)
	case req.Kind == fsm.CeremonyEscrow, req.Kind == fsm.CeremonyExport:
		add(f.staleBackupWarning())
	case req.Kind == fsm.CeremonyReshare && len(req.Files) > 0: // a reshare that reads the DKEK from share files
		addIf(f.Former.HasFiles && !f.Current.HasFiles,
			"the only known escrow or share files belong to the former DKEK, and this reshare cannot use them: "+
				f.RecoveryAdvice())
	case req.Permit != nil && req.Permit.Device != nil && req.Permit.Device.Act == fsm.ActWipe:
		add(f.DescribeOutage(req.Permit.Device.Node))
	case req.Permit != nil && req.Permit.Remove != nil:
		id := req.Permit.Remove.Node
		if copies := f.DescribeLastCopies(id); copies != "" {
			add("this member may have " + copies + ": " + hints.For(cause.QuarantineAtRisk))
		}
		if keys := f.DescribeLostKeys(id); keys != "" {
			add("without this member no working device can use " + keys + ": " + unusableKeys)
		}
		if loss := f.RemovalLoss(id); loss != nil {
			add("without this member "+loss.Description, "after the removal, "+f.Without(id).RecoveryAdvice())
		}
	}

	// Several of the methods above return "" if they have nothing to report.
	return slices.DeleteFunc(warnings, func(text string) bool { return text == "" })
}

// LoweredThresholdWarnings returns a warning if a ceremony would deal the nodes' shares with a threshold below the
// current one.
func LoweredThresholdWarnings(req *fsm.CeremonyRequest, threshold int) []string {
	next := threshold
	if req.Plan != nil {
		next = req.Plan.Threshold
	} else if req.Successor != nil { // a reshare that is approved together with a provision
		next = req.Successor.Threshold
	}
	if next >= threshold {
		return nil
	}
	return []string{
		fmt.Sprintf("the number of nodes needed to reconstruct the DKEK falls from %d to %d", threshold, next),
	}
}

// WeakEscrowWarnings warns if a new escrow has no spare share, or has fewer spare shares or a lower threshold than the
// previous escrow, which may be nil. The spare shares are those in excess of the threshold.
func WeakEscrowWarnings(e *fsm.Escrow, previous *api.Escrow) (warnings []string) {
	spare := len(e.People) - e.Plan.Threshold
	if spare == 0 && len(e.People) > 1 { // one person can keep copies of the only share
		warnings = append(warnings, noSpareShare+": to have a spare, add another person")
	}
	if previous == nil {
		return warnings
	}
	if before := len(previous.People) - previous.Threshold; spare > 0 && spare < before {
		warnings = append(warnings, fmt.Sprintf("the number of spare escrow shares falls from %d to %d", before, spare))
	}
	if e.Plan.Threshold < previous.Threshold {
		warnings = append(warnings,
			fmt.Sprintf("the number of escrow shares needed to reconstruct the DKEK falls from %d to %d",
				previous.Threshold, e.Plan.Threshold))
	}
	return warnings
}

// MarginAdvice returns the remedy for a cluster that cannot tolerate the loss of another node.
func MarginAdvice(st *api.Status) string {
	isMissing := func(m api.Member) bool { return !m.Reachable || m.State != api.StateOpen }
	switch {
	case slices.ContainsFunc(st.Members, isMissing):
		return "restart or replace the missing nodes"
	case st.HostLog != nil && len(st.HostLog.WithoutCustodian) > 0:
		return "voters without a custodian count as lost, even if they are running, so let their nodes join"
	}
	return "every node responds, so resolve any other warnings, or add nodes"
}

// MissingKeysWarning returns a warning if a fetcher stores an older backup with key versions that are missing from the
// cluster, and "" otherwise. offsite may be nil.
func MissingKeysWarning(offsite *api.Offsite) string {
	for _, f := range cmp.Or(offsite, &api.Offsite{}).Fetchers {
		if f.HasMissingKeys {
			return "the fetcher " + f.Name + " has an older backup with key versions that the cluster does not: " +
				"keep that file, and all old escrow and share files. " +
				cmp.Or(f.MissingKeys, "The fetcher's log names the file and the keys") +
				" (docs/tasks/backups.md#missing-key-versions)"
		}
	}
	return ""
}
