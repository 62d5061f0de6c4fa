package httpapi

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// restartWarnings warns of the members that would not work after a restart, and says what to do first.
func (s *Server) restartWarnings(w *warnings, view *fsm.View) {
	for _, m := range local.SortedMembers(view) {
		report := s.parts.Checker.Report(m.ID)
		if len(report.Files) > 0 {
			w.addCause(api.TopicRestart, api.CauseFileDamaged, "%s may not work after a restart: %s. %s", m.Name,
				strings.Join(report.Files, "; "), hints.For(cause.NodeFileDamaged))
		}
		if len(report.Device) > 0 {
			w.addCause(api.TopicRestart, api.CauseFileDamaged, "%s may have no working device after a restart: %s. %s",
				m.Name, strings.Join(report.Device, "; "), hints.For(cause.DeviceFileDamaged, m.Name))
		}
		settings := api.OneLine(strings.Join(report.Settings, "; "))
		if report.SettingsFatal {
			w.addCause(api.TopicRestart, api.CauseFileDamaged, "%s may not work after a restart: %s. %s", m.Name,
				settings, hints.For(cause.SettingsFatal))
		} else if settings != "" {
			w.addf(api.TopicRestart, "%s would not behave as configured after a restart: %s. %s", m.Name, settings,
				hints.For(cause.SettingsIgnored))
		}
		w.addIf(api.TopicRestart, report.Repaired != "",
			"%s may have a failing disk: %s. The node has repaired that from its memory. %s", m.Name, report.Repaired,
			hints.For(cause.DiskFailing))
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
