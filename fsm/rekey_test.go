package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

var newKCV = dkek.KCV{9, 9, 9, 9, 9, 9, 9, 9}

// approvedByAll opens a ceremony, and lets as many operators approve it as it needs.
func (l *lab) approvedByAll(o *fsm.CeremonyRequest) {
	l.t.Helper()
	l.openApproved(o)
	if row, _ := l.machine.State().Ceremony(o.Ceremony); row.Approved == 0 {
		l.approve(o, l.bob)
	}
}

// changedReshare returns the ceremony request of a reshare among all nodes.
func (l *lab) changedReshare(change func(o *fsm.CeremonyRequest, source *fsm.SharingRow)) *fsm.CeremonyRequest {
	source, _ := l.machine.State().ProvenSharing()
	o := l.open(fsm.CeremonyReshare, l.nodes[0])
	o.Plan = l.plan(source, source.Plan.Threshold, l.nodes...)
	change(o, source)
	l.addRecipients(o, l.nodes...)
	return o
}

func fresh(o *fsm.CeremonyRequest, source *fsm.SharingRow) {
	previous := source.Sharing()
	o.Plan.Previous, o.Plan.KCV, o.Plan.Dealers, o.Plan.Former = dkek.Hash{}, dkek.KCV{}, o.Plan.Holders, previous.AsFormer(source.KCV)
}

func retiring(o *fsm.CeremonyRequest, _ *fsm.SharingRow) {
	o.Plan.Former, o.Retire = o.Plan.Former.AsRetired(), labKCV
}

func (l *lab) reshareWith(change func(*fsm.CeremonyRequest, *fsm.SharingRow)) {
	l.t.Helper()
	o := l.changedReshare(change)
	l.approvedByAll(o)
	l.deal(o)
	l.prove(o)
	l.self(l.nodes[0], l.close(o, l.nodes[0], fsm.OutcomeSuccess))
}

// rewrapOpen returns the ceremony request of a rewrap by the first two nodes, and the writer's command for all live versions.
func (l *lab) rewrapOpen() (*fsm.CeremonyRequest, *fsm.Rewrapped) {
	view := l.machine.State()
	former, _ := view.FormerSharing()
	proven, _ := view.ProvenSharing()
	o := l.open(fsm.CeremonyRewrap, l.nodes[0])
	o.Source, o.Rewrap = proven.Ref(), &fsm.RewrapTerms{Former: former.Ref(), Writer: l.nodes[0].id}
	l.addRecipients(o, l.nodes[:2]...)
	blobs := &fsm.Rewrapped{Ceremony: o.Ceremony}
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if v.State.Live() {
			blob := append(newKCV[:], v.Material.Blob[len(newKCV):]...)
			blobs.Items = append(blobs.Items, fsm.RewrappedBlob{Version: v.Ref(), Blob: blob, Wrapped: v.WrappedHash()})
		}
	}
	return o, blobs
}

// rewrapReport returns a node's report, after the releases that it needs.
func (l *lab) rewrapReport(o *fsm.CeremonyRequest, p person) *fsm.DeviceProof {
	proven, _ := l.machine.State().ProvenSharing()
	quorum := dkek.ProofQuorums(&proven.Plan)[0]
	for _, id := range quorum {
		for _, purpose := range []fsm.ReleasePurpose{fsm.ReleaseFormer, fsm.ReleaseGather} {
			if id != p.id {
				l.self(l.person(id), &fsm.Release{Ceremony: o.Ceremony, Holder: id, Recipient: p.id, Purpose: purpose, KeyHash: l.recipient(o, p).KeyHash()})
			}
		}
	}
	return l.proof(o, proven, p, quorum, newKCV)
}

// deviceHas lets a node report the DKEK of its device.
func (l *lab) deviceHas(p person, kcv dkek.KCV) {
	m, _ := l.machine.State().Member(p.id)
	device := *m.Device
	device.KCV = kcv
	l.self(p, &fsm.MemberReport{Node: p.id, ReadsTo: m.ReadsTo, Device: &device})
}

func (l *lab) dropAll() *fsm.DropFormer {
	drop := &fsm.DropFormer{}
	for v := range l.machine.State().AllVersions(fsm.VersionRef{}) {
		drop.Items = append(drop.Items, v.Ref())
	}
	return drop
}

func (l *lab) rekeyToDrop() {
	l.t.Helper()
	l.reshareWith(fresh)
	o, blobs := l.rewrapOpen()
	l.approvedByAll(o)
	l.self(l.nodes[0], blobs)
	for _, p := range l.nodes[:2] {
		l.self(p, l.rewrapReport(o, p))
	}
	l.self(l.nodes[1], l.close(o, l.nodes[1], fsm.OutcomeSuccess))
	for _, p := range l.nodes {
		l.deviceHas(p, newKCV)
	}
	l.self(l.nodes[0], l.dropAll())
}

// Each step of a rekey is refused until the one before it is complete.
func TestOrderOfARekey(t *testing.T) {
	l := ready(t, 3)
	a, b, c := l.nodes[0], l.nodes[1], l.nodes[2]
	l.createKey("one")
	l.createKey("two")
	l.deviceHas(c, labKCV)
	notOpened := func(code fsm.Code, change func(*fsm.CeremonyRequest, *fsm.SharingRow)) {
		t.Helper()
		l.refused(code, a, a, l.openCommand(l.changedReshare(change), a))
	}
	notOpened(fsm.BadRequest, func(o *fsm.CeremonyRequest, s *fsm.SharingRow) { fresh(o, s); o.Plan.Threshold = 3 })
	notOpened(fsm.BadRequest, func(o *fsm.CeremonyRequest, s *fsm.SharingRow) { fresh(o, s); o.Plan.Former.Hash[0]++ })
	l.reshareWith(fresh)
	late := l.keyCreate("late")
	late.Material.KCV = labKCV
	l.refused(fsm.Conflict, a, a, late)
	notOpened(fsm.WrongState, fresh)
	notOpened(fsm.WrongState, retiring)
	notOpened(fsm.BadRequest, func(o *fsm.CeremonyRequest, _ *fsm.SharingRow) { o.Plan.Former = nil })
	notOpened(fsm.BadRequest, func(o *fsm.CeremonyRequest, _ *fsm.SharingRow) { o.Plan.Former = o.Plan.Former.AsRetired() })

	o, blobs := l.rewrapOpen()
	l.approvedByAll(o)
	l.refused(fsm.NotAllowed, b, b, blobs)
	l.refused(fsm.BadRequest, a, a, &fsm.Rewrapped{Ceremony: o.Ceremony, Items: []fsm.RewrappedBlob{{Version: blobs.Items[0].Version, Blob: newKCV[:]}}})
	l.self(a, &fsm.Rewrapped{Ceremony: o.Ceremony, Items: blobs.Items[:1]})
	checked := l.rewrapReport(o, b)
	l.refused(fsm.WrongState, b, b, checked)
	l.self(a, l.rewrapReport(o, a))
	l.refused(fsm.WrongState, a, a, blobs)
	l.self(b, checked)
	l.refused(fsm.WrongState, b, b, l.close(o, b, fsm.OutcomeSuccess)) // one is left
	l.self(b, l.close(o, b, fsm.OutcomeFailed))

	o, blobs = l.rewrapOpen()
	l.approvedByAll(o)
	l.self(a, blobs)
	l.self(a, l.rewrapReport(o, a))
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess)) // unchecked
	l.deviceHas(c, dkek.KCV{})
	l.refused(fsm.WrongState, a, a, l.dropAll())
	l.deviceHas(c, labKCV)
	l.self(b, l.rewrapReport(o, b))
	l.self(b, l.close(o, b, fsm.OutcomeSuccess))

	l.refused(fsm.WrongState, a, a, l.dropAll())
	l.deviceHas(c, newKCV)
	notOpened(fsm.WrongState, retiring)
	l.self(a, l.dropAll())
	if counts := l.machine.State().RekeyCounts(); counts != (fsm.RekeyCounts{Older: 2}) {
		t.Errorf("%+v", counts)
	}
	l.reshareWith(retiring)
	if _, kept := l.machine.State().FormerSharing(); kept {
		t.Error("the former sharing is kept")
	}
}

func TestFormerHoldersStayUntilTheRewrap(t *testing.T) {
	l := ready(t, 3)
	a, b, c := l.nodes[0], l.nodes[1], l.nodes[2]
	l.createKey("one")
	l.reshareWith(fresh)
	l.join("node-d")
	l.must(l.alice, a, &fsm.MemberRemove{Node: c.id})
	l.nodes = slices.Delete(l.nodes, 2, 3)
	l.reshareWith(func(o *fsm.CeremonyRequest, s *fsm.SharingRow) {
		o.Plan.Dealers = slices.DeleteFunc(slices.Clone(s.Plan.Holders), func(h dkek.Holder) bool { return h.Node == c.id })
	})
	l.refused(fsm.WrongState, l.alice, a, &fsm.MemberRemove{Node: b.id})
}

// Between the opening of a rekey and its end, a key may be made that nobody can rewrap.
func TestARekeyIsCheckedAgainAtItsEnd(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	o := l.changedReshare(fresh)
	l.approvedByAll(o)
	l.deal(o)
	l.prove(o)
	m, _ := l.machine.State().Member(a.id)
	device := *m.Device
	device.BlobKinds = []string{hsm.BlobYubiHSM}
	l.self(a, &fsm.MemberReport{Node: a.id, ReadsTo: m.ReadsTo, Device: &device})
	l.refused(fsm.WrongState, a, a, l.close(o, a, fsm.OutcomeSuccess))
}
