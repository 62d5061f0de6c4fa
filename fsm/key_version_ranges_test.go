package fsm_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) rotateTo(newest uint64) *fsm.Key {
	for {
		if key, _ := l.machine.State().Key("k"); key.Newest >= newest {
			return key
		}
		if l.lacks(l.nodes[0], l.rotation()) != nil {
			l.signedBy(l.permitOf(l.nodes[0], l.rotation()), l.alice, l.bob)
		}
		l.self(l.nodes[0], l.rotation())
	}
}

func (l *lab) wantVersions(state fsm.VersionState, want fsm.VersionRanges) {
	l.t.Helper()
	var numbers []uint64
	for v := range l.machine.State().AllVersions(fsm.VersionRef{}) {
		if v.State == state {
			numbers = append(numbers, v.N)
		}
	}
	if got := fsm.FormatVersionRanges(numbers); got != want {
		l.t.Errorf("%s: %q, want %q", state, got, want)
	}
}

func TestARangeIsDeletedAndUndeleted(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for _, n := range []uint64{1, 2, 3, 4, 5, 6, 8} {
		l.must(l.alice, a, l.importAt("k", n, n == 1))
	}
	key, _ := l.machine.State().Key("k")
	for code, all := range map[fsm.Code][]string{
		fsm.BadRequest: {"0-2", "3-2", "1-", "-2", "1,1", "2,1", "1-2-3", "1,", "1-x", strings.Repeat("0", 256) + "1"},
		fsm.WrongState: {"1,8", "1-4294967295"},
		fsm.NotFound:   {"1-7"},
	} {
		for _, ranges := range all {
			l.refused(code, a, a, &fsm.KeyDelete{Name: "k", Ranges: fsm.VersionRanges(ranges)})
		}
	}
	l.refused(fsm.BadRequest, a, a, &fsm.KeyDelete{Name: "k", Version: 1, Ranges: "1-2"})
	l.self(a, &fsm.KeyState{Name: "k", Version: 3, Disable: true})
	l.self(a, &fsm.KeyDelete{Name: "k", Version: 2})
	deletion := &fsm.KeyDelete{Name: "k", Ranges: "1-4,6", After: 1}
	if records := l.recordsOf(func() { l.self(a, deletion) }); len(records) != 1 || records[0].Target != "k@1-4,6" {
		t.Errorf("records: %+v", records)
	}
	l.wantVersions(fsm.Pending, "1-4,6")
	l.refused(fsm.WrongState, a, a, deletion)
	l.now += hour
	l.refused(fsm.WrongState, a, a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 2}}}) // it keeps its wait
	l.refused(fsm.WrongState, a, a, &fsm.KeyUndelete{Name: "k", Ranges: "1-"})
	l.self(a, &fsm.KeyUndelete{Name: "k", Ranges: "1,3-99"})
	l.wantVersions(fsm.Pending, "2")
	l.wantVersions(fsm.Disabled, "3")
}

func TestAnApprovalIsForOneRange(t *testing.T) {
	deletion := &fsm.KeyDelete{Name: "k", Ranges: "1-2", After: 1}
	for _, l := range []*lab{ruled(t), underDualControl(t)} {
		a, key := l.nodes[0], l.rotateTo(4)
		l.refused(fsm.Unapproved, l.alice, a, deletion)
		o := l.aboutKey(fsm.CeremonyKeyUse, "k")
		if o.Use = deletion.Operation(key, l.alice.fingerprint()); l.machine.State().DualControl() {
			o = l.change(l.lacks(l.alice, deletion))
		}
		l.signedBy(o, l.alice, l.bob)
		for _, other := range []fsm.VersionRanges{"", "1-3"} {
			l.refused(fsm.Unapproved, l.alice, a, &fsm.KeyDelete{Name: "k", Ranges: other, After: 1})
		}
		l.rotateTo(5)
		l.must(l.alice, a, deletion)
		l.wantVersions(fsm.Pending, "1-2")
		l.must(l.alice, a, &fsm.KeyUndelete{Name: "k", Ranges: "1-2"})
		l.refused(fsm.Unapproved, l.alice, a, deletion)
	}
}

func TestRangesNeedTheirCommandVersion(t *testing.T) {
	l := readyAt(t, fsm.VersionRangesSince-1, 1)
	a, key := l.nodes[0], l.createKey("k")
	l.rotateTo(3)
	deletion := &fsm.KeyDelete{Name: "k", Ranges: "1-2"}
	l.refused(fsm.UnknownKind, a, a, deletion)
	l.refused(fsm.UnknownKind, a, a, &fsm.KeyReasoned{Reason: "old", Delete: deletion})
	l.refused(fsm.UnknownKind, a, a, &fsm.KeyUndelete{Name: "k", Ranges: "1-2"})
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice)
	o := l.aboutKey(fsm.CeremonyKeyUse, "k")
	o.Use = deletion.Operation(key, l.alice.fingerprint())
	l.refused(fsm.BadRequest, a, a, l.openCommand(o, a))
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.change(&fsm.Permit{By: o.Use.By, Delete: o.Use}), a))
}
