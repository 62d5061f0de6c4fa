package httpapi

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// addProtections adds the table of protections to status, along with the fields that only this table needs.
// The table is derived from the other fields of status, so the caller must fill those in first.
func (s *Server) addProtections(view *fsm.View, status *api.Status) {
	facts := s.parts.Survey.Facts(view)
	status.KeyClasses, status.Quarantine = facts.KeyClasses(), facts.Quarantined()
	status.StoppedPlans = s.parts.Peers.StoppedPlans(view)
	status.BackupGap = backupGap(view, status.Backup, status.Keys.Versions)
	if len(status.Members) > 0 {
		status.Offsite = s.parts.Backups.OffsiteStatus(view, status.Keys.Versions)
	}
	status.Protections = safety.Protections(status)
}

// backupGap describes the key versions created since the newest backup, or returns nil if there are none. newest is
// nil if there is no backup, and live is the number of versions that are not destroyed. It scans the audit records
// instead of the versions, of which there may be a million.
func backupGap(view *fsm.View, newest *api.Backup, live int) *api.BackupGap {
	if live == 0 {
		return nil
	}
	var gap api.BackupGap
	times, first := newLogTimes(view), uint64(0)
	if newest != nil {
		first = times.firstSeqAfter(newest.Index)
	}
	for r := range view.Audit(first) {
		if !backup.AddsKeyVersion(r) {
			continue
		}
		if gap.Versions++; gap.Versions == 1 {
			gap.Since = local.FromLogTime(r.Time)
		}
		if newest == nil {
			break
		}
	}
	switch {
	case newest == nil:
		gap.Versions = live
		// The versions may predate all retained audit records, so sample one to improve the estimate.
		for v := range view.AllVersions(fsm.VersionRef{}) {
			if created := local.FromLogTime(v.Created); gap.Since.IsZero() || created.Before(gap.Since) {
				gap.Since = created
			}
			break
		}
	case times.at(newest.Index).IsZero(): // the audit records do not go back to the backup
		gap.AtLeast, gap.Since = true, newest.At
	case gap.Versions == 0:
		return nil
	}
	gap.Versions = min(gap.Versions, live)
	return &gap
}

// protectionWarnings warns about each protection whose state is bad. It skips the row for failure tolerance, which
// has separate warnings that include the causes.
func protectionWarnings(w *warnings, rows []api.Protection) {
	for _, row := range rows {
		w.add(api.TopicProtection, row.State == api.ProtectionBad && row.Name != api.ProtectionFailures,
			"%s: %s", row.Text, row.Remedy)
	}
}

func protectionDesc() *prometheus.Desc {
	return prometheus.NewDesc("keycustodian_protection",
		"Each row of the table of protections: 1 if it is good, 0 if it is bad, -1 if that is unknown.",
		[]string{"name"}, nil)
}

func collectProtections(out chan<- prometheus.Metric, rows []api.Protection) {
	for _, row := range rows {
		value := boolToFloat(row.State == api.ProtectionGood) - boolToFloat(row.State == api.ProtectionUnknown)
		out <- prometheus.MustNewConstMetric(protectionDesc(), prometheus.GaugeValue, value, string(row.Name))
	}
}
