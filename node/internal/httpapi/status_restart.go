package httpapi

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// restartWarnings warns of the members that would not work after a restart, and says what to do first.
func (s *Server) restartWarnings(w *warnings, view *fsm.View) {
	for _, m := range local.SortedMembers(view) {
		report := s.parts.Checker.Report(m.ID)
		if len(report.Files) > 0 {
			w.addCause(api.TopicRestart, api.CauseFileDamaged,
				"%s may not work after a restart: %s. Do not restart it yet. If a file was moved or its permissions "+
					"were changed, undo that, but never use an older copy. Otherwise run nodectl cluster backup, "+
					"and replace the node while it still runs (docs/repair/repair-node.md)",
				m.Name, strings.Join(report.Files, "; "))
		}
		if len(report.Device) > 0 {
			w.addCause(api.TopicRestart, api.CauseFileDamaged,
				"%s may have no working device after a restart: %s. Do not restart it yet. If the file was moved or "+
					"its permissions were changed, undo that. Otherwise check the shares with nodectl dkek status, "+
					"run nodectl cluster backup, and have the operators ready. Then stop only this node, move away "+
					"what is left of the file, start the node, and run nodectl device replace --node %[1]s --reason TEXT",
				m.Name, strings.Join(report.Device, "; "))
		}
		settings := api.OneLine(strings.Join(report.Settings, "; "))
		if report.SettingsFatal {
			w.addCause(api.TopicRestart, api.CauseFileDamaged, "%s may not work after a restart: %s. Do not restart "+
				"it until nodectl run --check succeeds on its machine", m.Name, settings)
		} else if settings != "" {
			w.addf(api.TopicRestart, "%s would not behave as configured after a restart: %s. "+
				"For advice, run nodectl run --check on its machine", m.Name, settings)
		}
		w.addIf(api.TopicRestart, report.Repaired != "",
			"%s may have a failing disk: %s. The node has repaired that from its memory. Run nodectl cluster backup, "+
				"and replace the node soon (docs/repair/repair-node.md)", m.Name, report.Repaired)
		w.addIf(api.TopicRestart, len(report.Secrets) > 0,
			"%s would be missing a secret or certificate after a restart: %s. "+
				"Restore the file from your copy before you restart the node",
			m.Name, strings.Join(report.Secrets, "; "))
	}
}

// predatesShareCheck reports whether a member's check has published a change in its share that view does not show.
func (s *Server) predatesShareCheck(view *fsm.View) bool {
	for m := range view.Members() {
		if s.parts.Checker.Report(m.ID).ShareIndex > view.Index() {
			return true
		}
	}
	return false
}

// sealedPorts returns the ports on which a member listens even while it is sealed.
func sealedPorts(m *fsm.Member) (ports []uint16) {
	if settings := m.ValidSettings(); settings != nil {
		for _, port := range []uint16{settings.HealthPort, settings.TransitPort} {
			if port != 0 {
				ports = append(ports, port)
			}
		}
	}
	return ports
}
