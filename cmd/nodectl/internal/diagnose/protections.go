package diagnose

import (
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// findProtections reports the rows that are bad or unknown. The checks of the quorum and the shares cover the tolerated
// failures, and say why nothing is known without a quorum.
func (e *examination) findProtections() {
	if e.best == nil || !e.best.Quorum {
		return
	}
	rows := e.best.Protections
	for _, w := range e.probes {
		if rows == nil && w.status != nil && w.status.Quorum { // the best one is of an earlier release
			rows = w.status.Protections
		}
	}
	const maxRows = 32 // a node's answer must not hide the other findings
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
