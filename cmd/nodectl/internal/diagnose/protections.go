package diagnose

import (
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// findProtections reports the protections (the status's safety checklist) that are bad or unknown. It skips the row
// on tolerated failures, which findQuorum and findShareShortage cover. Those checks also explain why nothing is known
// without a quorum.
func (e *examination) findProtections() {
	if e.best == nil || !e.best.Quorum {
		return
	}
	rows := e.best.Protections
	for _, w := range e.probes {
		if rows == nil && w.status != nil && w.status.Quorum { // e.best is from a release without protections
			rows = w.status.Protections
		}
	}
	const maxRows = 32 // a node's response must not bury the other findings
	for _, row := range rows[:min(len(rows), maxRows)] {
		verdict := localdevice.VerdictWarning
		switch {
		case row.State == api.ProtectionGood || row.Name == api.ProtectionFailures:
			continue
		case row.State != api.ProtectionBad:
			verdict = localdevice.VerdictUnchecked
		case row.Name == api.ProtectionKeyDevices:
			verdict = localdevice.VerdictBroken
		}
		e.report(verdict, "", safety.ProtectionLabel(row.Name), row.Text, row.Remedy)
	}
}
