package fsm_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
)

func (l *lab) rebuildInit(rebuilding bool, from ...dkek.ClusterID) *fsm.Init {
	return &fsm.Init{
		Cluster: cluster, Name: "lab", Member: newMember(newPerson("node-a")), Operators: operators(l.alice, l.bob),
		Approvals: 1, Policy: fsm.Policy{Rebuilding: rebuilding}, RebuiltFrom: from,
	}
}

func TestARebuildNamesItsFormerClusters(t *testing.T) {
	l, first := newLab(t), newPerson("node-a")
	var many []dkek.ClusterID
	for i := range byte(fsm.MaxRebuiltFrom + 1) {
		many = append(many, dkek.ClusterID{9, i})
	}
	for _, from := range [][]dkek.ClusterID{nil, {{}}, {cluster}, {{9}, {9}}, many} {
		l.refused(fsm.BadRequest, first, first, l.rebuildInit(true, from...))
	}
	l.refused(fsm.BadRequest, first, first, l.rebuildInit(false, many[0]))
	l.self(first, l.rebuildInit(true, many[1:]...))
	if c, _ := l.machine.State().Cluster(); c.Version != 12 || len(c.RebuiltFrom) != fsm.MaxRebuiltFrom {
		t.Errorf("got %+v", c)
	}
}

func TestARebuildOnlyImports(t *testing.T) {
	l, first := newLab(t), newPerson("node-a")
	l.nodes = []person{first}
	l.self(first, l.rebuildInit(true, dkek.ClusterID{9}))
	l.report(first, first.name+"-device")
	waits := func(body fsm.Body) {
		t.Helper()
		err := fsm.Validate(l.machine.State(), l.as(first, first, body))
		if !errors.Is(err, fsm.WrongState) || cause.Of(err) != cause.RebuildUnfinished {
			t.Errorf("%T: %v", body, err)
		}
	}
	o := l.open(fsm.CeremonyCreate, first)
	o.Plan = l.plan(nil, 1, first)
	l.addRecipients(o, first)
	waits(l.openCommand(o, first))
	o.Files, o.Plan.KCV = []int{1}, labKCV
	l.openApproved(o)
	l.deal(o)
	l.prove(o)
	l.self(first, l.close(o, first, fsm.OutcomeSuccess))
	l.self(first, l.keyImport("k", 1))
	waits(l.keyCreate("new"))
	waits(&fsm.KeyRotate{Name: "k", Material: l.material(first)})
	o = l.open(fsm.CeremonyKeyExport, first)
	o.Export = &fsm.KeyExport{Name: "k", N: 1, To: first.fingerprint()}
	waits(l.openCommand(o, first))
	o = l.open(fsm.CeremonyKeyImport, first)
	o.Import = &fsm.ImportTerms{
		Name: "new", Type: "aes-256", By: l.alice.fingerprint(), Keys: []fsm.ImportedKey{{Version: 1, Source: dkek.Hash{1}}},
	}
	l.addRecipients(o, first)
	waits(l.openCommand(o, first))

	govern := func(stays, ends bool) *fsm.CeremonyRequest {
		o := l.policyChange(fsm.Policy{Rebuilding: stays}, false)
		o.Proposal.Approvals, o.Proposal.EndsRebuild = 1, ends
		return o
	}
	l.refused(fsm.BadRequest, first, first, l.openCommand(govern(false, false), first))
	l.refused(fsm.BadRequest, first, first, l.openCommand(govern(true, true), first))
	l.openApproved(govern(true, false))
	waits(l.keyCreate("new"))
	records := l.recordsOf(func() { l.openApproved(govern(false, true)) })
	if got := valuesOf(records, "policy change", "rebuilding"); len(got) != 1 || got[0] != "false" {
		t.Errorf("the end is recorded as %q", got)
	}
	l.createKey("new")
	l.refused(fsm.WrongState, first, first, l.openCommand(govern(true, false), first))
}
