package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) auditChange(required, ends bool) *fsm.CeremonyRequest {
	o := l.policyChange(fsm.Policy{RequireAudit: required}, false)
	o.Proposal.Approvals, o.Proposal.EndsRequireAudit = 1, ends
	return o
}

func TestRequiredAuditingEndsOnlyExplicitly(t *testing.T) {
	l := readyAt(t, fsm.RequireAuditSince-1, 1)
	a := l.nodes[0]
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.auditChange(true, false), a))
	l.self(a, &fsm.VersionRaise{Version: fsm.RequireAuditSince})
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.auditChange(false, true), a))

	records := l.recordsOf(func() {
		l.openApproved(l.auditChange(true, false))
		l.refused(fsm.BadRequest, a, a, l.openCommand(l.auditChange(false, false), a))
		l.refused(fsm.BadRequest, a, a, l.openCommand(l.auditChange(true, true), a))
		l.openApproved(l.auditChange(false, true))
	})
	if got := valuesOf(records, "policy change", "require_audit"); !slices.Equal(got, []string{"true", "false"}) {
		t.Errorf("the changes are recorded as %q", got)
	}
}

func TestOnlyTheEndOfRequiredAuditingBypassesTheSinks(t *testing.T) {
	l := readyAt(t, fsm.RequireAuditSince, 1)
	l.openApproved(l.auditChange(true, false))
	for name, alter := range map[string]func(*fsm.Proposal){
		"":          func(*fsm.Proposal) {},
		"copies":    func(p *fsm.Proposal) { p.Policy.Copies = 2 },
		"approvals": func(p *fsm.Proposal) { p.Approvals = 2 },
		"operators": func(p *fsm.Proposal) { p.Operators = operators(l.alice) },
		"stays on":  func(p *fsm.Proposal) { p.Policy.RequireAudit, p.EndsRequireAudit = true, false },
	} {
		o := l.auditChange(false, true)
		alter(o.Proposal)
		if got := fsm.OnlyEndsRequireAudit(l.machine.State(), l.openCommand(o, l.nodes[0])); got != (name == "") {
			t.Errorf("altered %q: got %t", name, got)
		}
	}
}

// Older programs refuse a backup of command version 13, so they cannot rebuild a cluster without the setting.
func TestRequiredAuditingImpliesItsCommandVersion(t *testing.T) {
	check := func(name string, m *fsm.Machine) {
		if c, _ := m.State().Cluster(); !c.Policy.RequireAudit || c.Version != fsm.RequireAuditSince {
			t.Errorf("%s: version %d, policy %+v", name, c.Version, c.Policy)
		}
	}
	l := newLab(t)
	l.initFirst(fsm.Policy{RequireAudit: true})
	check("a new cluster", l.machine)

	l = readyAt(t, fsm.RequireAuditSince-1, 1)
	old := l.machine.State()
	l.self(l.nodes[0], &fsm.VersionRaise{Version: fsm.RequireAuditSince})
	l.openApproved(l.auditChange(true, false))
	check("a backup", l.parsed().Machine)

	merged, _ := mustMerge(t, old, fsm.MergeOptions{Changes: *fsm.SignedChangesOf(l.machine.State())})
	if c, _ := merged.Cluster(); !c.Policy.RequireAudit || c.Version < fsm.RequireAuditSince {
		t.Errorf("a restore of a state from before the upgrade: version %d, policy %+v", c.Version, c.Policy)
	}
}

// From command version 13, the removed clients are read from a table, which every upgrade has to fill.
func TestARestoreThatRaisesTheVersionRetainsRemovedClients(t *testing.T) {
	l := readyAt(t, fsm.RequireAuditSince-1, 1)
	a, stolen := l.nodes[0], addToken("stolen")
	l.must(l.alice, a, stolen)
	l.must(l.alice, a, &fsm.ClientRemove{Fingerprint: stolen.Fingerprint})
	old := l.machine.State()
	l.self(a, &fsm.VersionRaise{Version: fsm.RequireAuditSince})
	l.openApproved(l.auditChange(true, false))

	merged, _ := mustMerge(t, old, fsm.MergeOptions{Changes: *fsm.SignedChangesOf(l.machine.State())})
	if removed := merged.RemovedClients(); len(removed) != 1 || removed[0].Name != "stolen" {
		t.Errorf("the removed clients are %v", removed)
	}
}
