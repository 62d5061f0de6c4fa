package diagnose

import (
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/node/api"
)

// findSecondCluster reports members that a recovery declared lost and that still run. Either side is enough: a fenced
// node reports itself, and a recovered node reports the lost members that it reaches. The result is true if one of the
// examined nodes is fenced.
func (e *examination) findSecondCluster() (fenced bool) {
	for _, w := range e.probes {
		if w.status == nil || len(w.status.Topics) != len(w.status.Warnings) || !isFirstProbe(e.probes, w) {
			continue
		}
		for i, text := range w.status.Warnings {
			if w.status.Topics[i] != api.TopicSecondCluster {
				continue
			}
			verdict, cause := localdevice.VerdictWarning, w.status.WarningCauses[text]
			if cause == api.CauseFenced || cause == api.CauseNotFenced {
				verdict = localdevice.VerdictBroken
			}
			fenced = fenced || cause == api.CauseFenced
			e.report(verdict, w.status.Node.Name, string(api.TopicSecondCluster), text, "")
		}
	}
	return fenced
}
