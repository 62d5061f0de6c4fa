package httpapi

import (
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// secondClusterWarnings warns if this node is fenced, and about each member that a recovery declared lost but that
// is still running. Such members may act as a second cluster until they are fenced, that is, until they learn of
// the recovery and refuse all work.
func (s *Server) secondClusterWarnings(w *warnings) {
	const topic = api.TopicSecondCluster
	if s.node.FencedErr() != nil {
		w.addCause(topic, api.CauseFenced, "%s. This node may have keys that the recovered cluster is missing: %s",
			api.Plain(local.ErrFenced.Error()), hints.SecondCluster)
	}
	for _, lost := range s.parts.Fencer.RunningLostMembers() {
		if lost.FenceErr != nil {
			w.addCause(topic, api.CauseNotFenced, "%s was declared lost, but is running at %s and has not confirmed "+
				"that it is fenced (%.300s). It may serve keys to revoked clients: %s",
				lost.Name, lost.Addr, api.Plain(lost.FenceErr.Error()), hints.SecondCluster)
			continue
		}
		w.addf(topic, "%s was declared lost, but is running at %s. It reports that it is fenced (refuses all work), "+
			"and may have keys that are missing here: %s", lost.Name, lost.Addr, hints.SecondCluster)
	}
}
