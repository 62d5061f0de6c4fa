package httpapi

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// addProtections adds the table of protections to status, along with the fields that only this table needs.
// Each row rates one of the cluster's safeguards, such as its backups, as good, bad or unknown.
// The table is derived from the other fields of status, so the caller must fill those in first.
func (s *Server) addProtections(view *fsm.View, status *api.Status) {
	facts := s.parts.Survey.Facts(view)
	status.KeyClasses, status.Quarantine = facts.KeyClasses(), facts.Quarantined()
	status.StoppedPlans = s.parts.Peers.StoppedPlans(view)
	status.BackupGap = backupGap(view, status.Backup, status.Keys.Versions)
	if len(status.Members) > 0 {
		status.Offsite = s.parts.Backups.OffsiteStatus(view, status.Keys.Versions)
		status.Offsite.NoDKEKFiles = facts.NoFilesOpenBackup()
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
	if newest == nil {
		return &api.BackupGap{Versions: live, Since: estimateFirstVersionTime(view)}
	}
	var gap api.BackupGap
	times := newLogTimes(view) // maps Raft log indexes to audit records and their times
	for record := range view.Audit(times.firstSeqAfter(newest.Index)) {
		if !backup.AddsKeyVersion(record) {
			continue
		}
		if gap.Versions == 0 {
			gap.Since = local.FromLogTime(record.Time)
		}
		gap.Versions++
	}
	switch {
	case times.at(newest.Index).IsZero(): // the audit records do not go back to the backup, so the count may be too low
		gap.AtLeast, gap.Since = true, newest.At
	case gap.Versions == 0:
		return nil
	}
	gap.Versions = min(gap.Versions, live) // some of the counted versions may have been destroyed
	return &gap
}

// estimateFirstVersionTime estimates when the oldest key version was created, without scanning the versions.
func estimateFirstVersionTime(view *fsm.View) time.Time {
	var earliest time.Time
	for record := range view.Audit(0) { // from the oldest retained record
		if backup.AddsKeyVersion(record) {
			earliest = local.FromLogTime(record.Time)
			break
		}
	}
	// The versions may predate all retained audit records, so sample one to improve the estimate.
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if created := local.FromLogTime(v.Created); earliest.IsZero() || created.Before(earliest) {
			earliest = created
		}
		break
	}
	return earliest
}

// protectionWarnings warns about each protection whose state is bad. It skips the row for failure tolerance, which
// has separate warnings that include the causes.
func protectionWarnings(w *warnings, rows []api.Protection) {
	for _, row := range rows {
		w.addIf(api.TopicProtection, row.State == api.ProtectionBad && row.Name != api.ProtectionFailures,
			"%s: %s", row.Text, row.Remedy)
	}
}

func protectionDesc() *prometheus.Desc {
	return prometheus.NewDesc("keycustodian_protection",
		"State of each protection of the cluster: 1 if good, 0 if bad, -1 if unknown.",
		[]string{"name"}, nil)
}

func collectProtections(out chan<- prometheus.Metric, rows []api.Protection) {
	for _, row := range rows {
		var value float64 // as described in protectionDesc
		switch row.State {
		case api.ProtectionGood:
			value = 1
		case api.ProtectionUnknown:
			value = -1
		}
		out <- prometheus.MustNewConstMetric(protectionDesc(), prometheus.GaugeValue, value, string(row.Name))
	}
}
