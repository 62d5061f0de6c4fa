package clustercmd

import (
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// findSecondCluster reports members that a recovery declared lost and that still run, and so could form a second
// cluster. It relays the warnings of both sides: a fenced node warns about itself (CauseFenced), and a recovered node
// warns about the lost members that it reaches (CauseNotFenced, if they may still serve keys).
//
// The result is true if one of the examined nodes is fenced.
func (e *examination) findSecondCluster() (fenced bool) {
	for _, probe := range e.probes {
		status := probe.status
		// Topics holds the category of each warning. A node that was probed at several addresses is reported once.
		if status == nil || len(status.Topics) != len(status.Warnings) || !isFirstProbe(e.probes, probe) {
			continue
		}
		for i, text := range status.Warnings {
			if status.Topics[i] != api.TopicSecondCluster {
				continue
			}
			verdict, cause := devicecmd.VerdictWarning, status.WarningCauses[text]
			if cause == api.CauseFenced || cause == api.CauseNotFenced {
				verdict = devicecmd.VerdictBroken
			}
			fenced = fenced || cause == api.CauseFenced
			e.report(verdict, status.Node.Name, string(api.TopicSecondCluster), text, "")
		}
	}
	return fenced
}
