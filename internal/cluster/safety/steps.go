package safety

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Loss is what the removal of a member would take away.
type Loss struct {
	What, Remedy string
	// Acceptable is false if fewer holders than the threshold would be members. The state refuses that, whoever approves.
	Acceptable bool
}

// Removal returns nil if the keys come back without a member. Whether that member answers, and what it says about its own
// share, does not matter: only the good shares of the others count.
func (f Facts) Removal(id dkek.NodeID) *Loss {
	after := f.Without(id)
	holdsFormer, holds := f.RewrapDue && f.Former.heldBy(id), f.Present.heldBy(id)
	tooFewMembers := func(d DKEK) bool { return len(d.Holders(Damaged)) < d.Threshold }
	loss := &Loss{Remedy: f.Advice(), Acceptable: !(holds && tooFewMembers(after.Present) || holdsFormer && tooFewMembers(after.Former))}
	switch onlyThere := f.onlyAt(f.device(id), Device.serves); {
	case holdsFormer && !after.Former.Usable():
		if loss.What = "the former DKEK could not be put together: " + after.Former.shortage(); f.Shortage() == "" {
			loss.Remedy = "rewrap the keys first (nodectl dkek rekey)"
		}
	case holds && !after.Present.Usable():
		if loss.What = "no device could be filled: " + after.Present.shortage(); f.Present.Usable() {
			loss.Remedy = "bring the others back, or reshare among others first (nodectl dkek reshare --holder NODE)"
		}
	case after.Shortage() != "" && onlyThere > 0:
		loss.What = "no device would serve " + words.Count(onlyThere, "key version") + ", and none could be filled: " + after.Shortage()
	default:
		return nil
	}
	return loss
}

// EscrowStop announces that nodectl stops a rekey if [Facts.EscrowDue].
const EscrowStop = "people have files of the DKEK that is replaced, so nodectl dkek rekey stops before step 3 until the new one has an escrow or " +
	"an export (nodectl dkek escrow), unless it is given --without-escrow. No key can be made or rotated during that stop"

// CausesOf returns the causes of warnings that this process has written.
func CausesOf(warnings []string) map[string]api.Cause {
	if !slices.Contains(warnings, EscrowStop) {
		return nil
	}
	return map[string]api.Cause{EscrowStop: api.CauseEscrowDue}
}

// Stops returns where a rekey that has not reached step 3 will stop, unless something changes until then.
func (f Facts) Stops() (stops []string) {
	if f.EscrowDue() {
		stops = append(stops, EscrowStop)
	}
	refills := f.Refills()
	for _, text := range slices.Concat(refills.Unavailable, refills.Failures) {
		stops = append(stops, "step 3 will stop: "+text)
	}
	return slices.Concat(stops, refills.Failing(), refills.Lost)
}

// Warnings returns what the approvers of a ceremony should know: what is unwise about it, and the loss that they would accept.
func (f Facts) Warnings(o *fsm.CeremonyRequest, recipients []dkek.NodeID) (warnings []string) {
	add := func(when bool, texts ...string) {
		if when {
			warnings = append(warnings, texts...)
		}
	}
	const noBackup = "no backup from before the rekey is known, and nothing else undoes a faulty rewrap: nodectl cluster backup"
	const onlyFormerFiles = "people have files of the former DKEK only, and those open no backup that is made after the last refill: " +
		"make a new escrow first (nodectl dkek escrow)"
	for _, id := range recipients {
		d := f.device(id)
		add(d.Lost && o.Kind == fsm.CeremonyProvision, UsesLostDevice(d.Name, d.Serial))
	}
	switch {
	case o.Plan != nil && o.Plan.IsRekey():
		add(!f.Backup.UnderPresent, noBackup)
		add(true, slices.Concat(f.Dealt().Refills().Outages, f.Dealt().Stops())...)
	case o.Kind == fsm.CeremonyRewrap:
		add(!f.Backup.Known, noBackup)
	case o.Kind == fsm.CeremonyProvision && len(recipients) == 1 && f.awaitsRefill(f.device(recipients[0])):
		refills := f.Refills()
		add(true, f.RefillOutage(recipients[0]))
		add(f.EscrowDue(), onlyFormerFiles)
		add(f.Present.Files, f.backupMisfit())
		add(f.device(recipients[0]).hardware(), slices.Concat(refills.Failures, refills.Loading)...)
	case o.Retire != dkek.KCV{}:
		add(true, f.backupMisfit())
		add(f.EscrowDue(), onlyFormerFiles)
	case o.Kind == fsm.CeremonyEscrow, o.Kind == fsm.CeremonyExport:
		add(true, f.backupMisfit())
	case o.Kind == fsm.CeremonyReshare && len(o.Files) > 0:
		add(f.Former.Files && !f.Present.Files, "only files of the former DKEK are known, and this reshare refuses those: "+f.Advice())
	case o.Permit != nil && o.Permit.Device != nil && o.Permit.Device.Act == fsm.ActWipe:
		add(true, f.Outage(o.Permit.Device.Node))
	case o.Permit != nil && o.Permit.Remove != nil:
		if copies := f.LastCopies(o.Permit.Remove.Node); copies != "" {
			add(true, "this member may have "+copies)
		}
		if id := o.Permit.Remove.Node; f.Removal(id) != nil {
			add(true, "without this member "+f.Removal(id).What, "after the removal, "+f.Without(id).Advice())
		}
	}
	return slices.DeleteFunc(warnings, func(text string) bool { return text == "" })
}

// LoweredThreshold warns if a ceremony deals the nodes' shares with less than the current threshold.
func LoweredThreshold(o *fsm.CeremonyRequest, threshold int) []string {
	next := threshold
	if o.Plan != nil {
		next = o.Plan.Threshold
	} else if o.Successor != nil {
		next = o.Successor.Threshold
	}
	if next >= threshold {
		return nil
	}
	return []string{fmt.Sprintf("the threshold of the nodes falls from %d to %d", threshold, next)}
}

// WeakerEscrow warns if a new escrow has no spare share, or has fewer spare shares or a lower threshold than the
// previous escrow, which may be nil.
func WeakerEscrow(e *fsm.Escrow, previous *api.Escrow) (warnings []string) {
	spare := len(e.People) - e.Plan.Threshold
	if spare == 0 {
		warnings = append(warnings, noSpareShare)
	}
	if previous == nil {
		return warnings
	}
	if before := len(previous.People) - previous.Threshold; spare > 0 && spare < before {
		warnings = append(warnings, fmt.Sprintf("the spare shares of the escrow fall from %d to %d", before, spare))
	}
	if e.Plan.Threshold < previous.Threshold {
		warnings = append(warnings,
			fmt.Sprintf("the threshold of the escrow falls from %d to %d", previous.Threshold, e.Plan.Threshold))
	}
	return warnings
}
