package clustercmd

import (
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// findProtections reports the protections that are bad or unknown. A protection is one row of the safety checklist in
// a node's status.
//
// The row on tolerated failures is skipped, because findQuorum and findShareShortage cover it. Without a quorum nothing
// is reported here, since those checks already explain why the protections are unknown.
func (e *examination) findProtections() {
	if e.bestStatus == nil || !e.bestStatus.Quorum {
		return
	}
	rows := e.bestStatus.Protections
	const maxRows = 32 // a node's response must not bury the other findings
	for _, row := range rows[:min(len(rows), maxRows)] {
		verdict := devicecmd.VerdictWarning
		switch {
		case row.State == api.ProtectionGood || row.Name == api.ProtectionFailures:
			continue
		case row.State != api.ProtectionBad:
			verdict = devicecmd.VerdictUnchecked
		case row.Name == api.ProtectionKeyDevices: // some key versions have no working device
			verdict = devicecmd.VerdictBroken
		}
		e.report(verdict, noNode, safety.ProtectionLabel(row.Name), row.Text, row.Remedy)
	}
}

// findUnwipedBuilds warns of the members whose programs do not wipe temporary copies of secrets.
func (e *examination) findUnwipedBuilds() {
	names := e.memberNames(func(p *memberInfo) bool { return p.hasStatus() && p.probe.status.Node.NoRuntimeSecret })
	if len(names) > 0 {
		e.report(devicecmd.VerdictWarning, noNode, string(api.TopicWeakness),
			"the program of "+strings.Join(names, ", ")+" leaves temporary copies of secrets in memory",
			"build it with GOEXPERIMENT=runtimesecret, for Linux on amd64 or arm64")
	}
}
