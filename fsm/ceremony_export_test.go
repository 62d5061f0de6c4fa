package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// export returns a ceremony request by which the first t holders of the sharing in force write files.
func (l *lab) export() *fsm.CeremonyRequest {
	l.t.Helper()
	o := l.open(fsm.CeremonyExport, l.nodes[0])
	proven, _ := l.machine.State().ProvenSharing()
	for _, h := range proven.Plan.Holders[:proven.Plan.Threshold] {
		o.Quorum = append(o.Quorum, h.Node)
	}
	return o
}

func exports(o *fsm.CeremonyRequest, p person) *fsm.Release {
	return &fsm.Release{Ceremony: o.Ceremony, Holder: p.id, Recipient: p.id, Purpose: fsm.ReleaseExport}
}

func (l *lab) written(o *fsm.CeremonyRequest, p person) *fsm.FileWritten {
	return &fsm.FileWritten{Signed: l.sign(p, fsm.DomainFile, &fsm.FileStatement{
		Cluster: cluster, Ceremony: o.Ceremony, Node: p.id, FileHash: dkek.Hash{1, p.id[0]},
	})}
}

// Each of t holders releases to a file of its own and records that the file is
// written. Only then has the export succeeded.
func TestExportStepByStep(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	o := l.export()
	l.self(a, l.openCommand(o, a))
	p, q := l.person(o.Quorum[0]), l.person(o.Quorum[1])
	outside := l.nodes[slices.IndexFunc(l.nodes, func(n person) bool { return !slices.Contains(o.Quorum, n.id) })]
	second := l.export()
	l.refusals([]refusal{
		{"before its approval", fsm.WrongState, p, p, func() fsm.Body { return exports(o, p) }},
		{"a second export", fsm.WrongState, a, a, func() fsm.Body { return l.openCommand(second, a) }},
	})
	l.approve(o, l.alice)
	l.refusals([]refusal{
		{"a holder outside of the quorum", fsm.NotAllowed, outside, outside, func() fsm.Body { return exports(o, outside) }},
		{"in another's name", fsm.NotAllowed, q, q, func() fsm.Body { return exports(o, p) }},
		{"to another node", fsm.BadRequest, p, p, func() fsm.Body { r := exports(o, p); r.Recipient = q.id; return r }},
		{"to a key", fsm.BadRequest, p, p, func() fsm.Body { r := exports(o, p); r.KeyHash[0] = 1; return r }},
		{"for a device", fsm.NotAllowed, p, p, func() fsm.Body { r := exports(o, p); r.Purpose = fsm.ReleaseGather; return r }},
		{"written before it was released", fsm.WrongState, p, p, func() fsm.Body { return l.written(o, p) }},
		{"closed before anything was written", fsm.WrongState, a, a, func() fsm.Body { return l.close(o, a, fsm.OutcomeSuccess) }},
	})
	l.self(p, exports(o, p))
	l.self(p, exports(o, p)) // a repetition changes nothing
	l.refusals([]refusal{
		{"signed by another", fsm.NotAllowed, p, p, func() fsm.Body {
			return &fsm.FileWritten{
				Signed: l.sign(q, fsm.DomainFile, &fsm.FileStatement{Cluster: cluster, Ceremony: o.Ceremony, Node: p.id, FileHash: dkek.Hash{1}}),
			}
		}},
		{"a file without a hash", fsm.BadRequest, p, p, func() fsm.Body {
			return &fsm.FileWritten{Signed: l.sign(p, fsm.DomainFile, &fsm.FileStatement{Cluster: cluster, Ceremony: o.Ceremony, Node: p.id})}
		}},
		{"of another cluster", fsm.Conflict, p, p, func() fsm.Body {
			return &fsm.FileWritten{Signed: l.sign(p, fsm.DomainFile, &fsm.FileStatement{Ceremony: o.Ceremony, Node: p.id, FileHash: dkek.Hash{1}})}
		}},
	})
	l.self(p, l.written(o, p))
	l.self(p, l.written(o, p))
	l.refused(fsm.Exists, p, p, &fsm.FileWritten{Signed: l.sign(p, fsm.DomainFile, &fsm.FileStatement{
		Cluster: cluster, Ceremony: o.Ceremony, Node: p.id, FileHash: dkek.Hash{2},
	})})
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
	l.self(q, exports(o, q))
	l.self(q, l.written(o, q))
	row, _ := l.machine.State().Ceremony(o.Ceremony)
	if len(row.Releases) != 2 || len(row.Files) != 2 {
		t.Fatalf("%d releases and %d files", len(row.Releases), len(row.Files))
	}
	l.self(a, l.close(o, a, fsm.OutcomeSuccess))
	if c, _ := l.machine.State().Cluster(); c.ReshareDue != "" {
		t.Errorf("a reshare is due: %s", c.ReshareDue)
	}
	l.refused(fsm.WrongState, p, p, l.written(o, p))
}

func TestExportIsCheckedWhole(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	with := func(change func(*fsm.CeremonyRequest)) func() fsm.Body {
		return func() fsm.Body { o := l.export(); change(o); return l.openCommand(o, a) }
	}
	l.refusals([]refusal{
		{"no quorum", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Quorum = nil })},
		{"one holder", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Quorum = o.Quorum[:1] })},
		{"one holder twice", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Quorum[1] = o.Quorum[0] })},
		{"a stranger", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Quorum[1] = newPerson("stranger").id })},
		{"a recipient", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { l.addRecipients(o, a) })},
		{"a plan", fsm.BadRequest, a, a, with(func(o *fsm.CeremonyRequest) { o.Plan = l.plan(nil, 2, l.nodes...) })},
		{"another sharing", fsm.Conflict, a, a, with(func(o *fsm.CeremonyRequest) { o.Source.Hash[0]++ })},
		{"a quorum in a drill", fsm.BadRequest, a, a, func() fsm.Body { o := l.drill(); o.Quorum = l.export().Quorum; return l.openCommand(o, a) }},
	})
}

// An export that ends half way leaves files that others may complete to a quorum: a
// reshare is due.
func TestExportThatFailsMakesAReshareDue(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	o := l.export()
	l.openApproved(o)
	p := l.person(o.Quorum[0])
	l.self(p, exports(o, p))
	l.self(a, l.close(o, a, fsm.OutcomeFailed))
	if c, _ := l.machine.State().Cluster(); c.ReshareDue == "" {
		t.Error("no reshare is due")
	}
}

// A build that does not know share files would call such a ceremony request malformed, and its
// state would differ.
func TestNoShareFilesBeforeTheirCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	existing := func() fsm.Body {
		o := l.open(fsm.CeremonyCreate, a)
		o.Plan, o.Files = l.plan(nil, 1, a), []int{2}
		l.addRecipients(o, a)
		return l.openCommand(o, a)
	}
	l.refused(fsm.BadRequest, a, a, existing())
	l.createDKEK(1)
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.export(), a))
	l.self(a, &fsm.VersionRaise{Version: 2})
	l.refused(fsm.WrongState, a, a, existing()) // at version 2 it is read, but there is a DKEK already
	l.self(a, l.openCommand(l.export(), a))
}
