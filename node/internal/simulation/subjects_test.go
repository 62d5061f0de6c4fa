package simulation_test

import (
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// checkSubjects reads the audit records of each member that runs. From command version 8 on they name their actor,
// and those of a ceremony all say the same about it as its opening did.
func (w *world) checkSubjects() {
	for _, m := range w.running() {
		opened, hasFacts, inRestore := map[string]string{}, false, false
		for r := range m.View().Audit(0) {
			if hasFacts = hasFacts || subject.Text(r.Detail) != r.Detail; !hasFacts {
				continue
			}
			// The records of a restore cannot name its approvers, who sign a hash that covers them.
			if r.Actor == (fsm.Actor{}) {
				inRestore = r.Action != fsm.AuditActionRestore && r.Action != "cluster init" // as in a new cluster
				continue
			}
			explained.require(!inRestore, "%v: record %d has no actor, and is not part of a restore", m, r.Seq-1)
			explained.require(subject.Value(r.Detail, subject.ActorName) != "", "%v: record %d does not name its actor: %+v", m, r.Seq, r)
			if !strings.HasPrefix(r.Action, "ceremony ") || subject.Value(r.Detail, "more") != "" {
				continue
			}
			kind, key := subject.Value(r.Detail, "ceremony_kind"), subject.Value(r.Detail, subject.Key)
			about := kind + " " + key + " " + subject.Value(r.Detail, "digest") + " " + subject.Value(r.Detail, "reason")
			if _, known := opened[r.Target]; !known || r.Action == "ceremony open" {
				opened[r.Target] = about
			}
			explained.require(kind != "" && subject.Value(r.Detail, subject.Requester) != "" && (key != "" || !strings.HasPrefix(kind, "key-")) &&
				opened[r.Target] == about, "%v: record %d does not say that its ceremony is about %q: %+v", m, r.Seq, opened[r.Target], r)
		}
	}
}
