package simulation_test

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// compareCounts goes through all versions, which a node does not: it follows their changes. It returns what differs.
func (w *world) compareCounts(m *member) string {
	view := m.View()
	var there, pending, live, held int
	for v := range view.AllVersions(fsm.VersionRef{}) {
		count := func(n *int, is bool) {
			if is {
				*n++
			}
		}
		count(&there, v.State < fsm.Destroyed)
		count(&pending, v.State == fsm.Pending)
		count(&live, v.State.Live())
		count(&held, slices.Contains(view.Coverage(v.Key, v.N), m.ID()))
	}
	counts := clustertest.APIOf(m.Node).Status(w.ctx(), view, false).Keys
	if counts.Versions != there || counts.Pending != pending || view.VersionsPerNode()[m.ID()] != held {
		return fmt.Sprintf("%v counts %+v and %d in its device: want %d versions, %d pending and %d", m, counts, view.VersionsPerNode()[m.ID()], there,
			pending, held)
	}
	if m.blank {
		return ""
	}
	progress, objects := m.RestoreProgress(), clustertest.ObjectSummary(m.Node)
	if progress.Total != live || progress.Done != held && progress.Unable == 0 || objects.Loaded != held || objects.Unproven != 0 ||
		progress.Room && held < live-progress.Unable {
		return fmt.Sprintf("%v has %+v and %+v: of %d versions the cluster believes that it holds %d", m, progress, objects, live, held)
	}
	return ""
}
