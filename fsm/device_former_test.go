package fsm_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) reportAs(p person, serial, state string, kcv dkek.KCV) {
	l.t.Helper()
	l.self(p, &fsm.MemberReport{Node: p.id, ReadsTo: fsm.CommandVersion, Device: &fsm.Device{Kind: "soft", Serial: serial, State: state, KCV: kcv}})
}

func (l *lab) filled(p person, serial string) { l.reportAs(p, serial, "ready", labKCV) }

func (l *lab) wantFormer(want ...string) {
	l.t.Helper()
	var got []string
	for d := range l.machine.State().FormerDevices() {
		got = append(got, fmt.Sprintf("%s %d %s", d.Serial, d.Open, d.Lost))
	}
	if !slices.Equal(got, want) {
		l.t.Fatalf("former devices %q, want %q", got, want)
	}
}

func (l *lab) retire(serial string, lost bool) *fsm.DeviceRetire {
	b := &fsm.DeviceRetire{Serial: serial, Lost: lost, Reason: "why"}
	for d := range l.machine.State().FormerDevices() {
		if d.Serial == serial {
			b.Index = d.Index
		}
	}
	return b
}

func TestADeviceThatLeavesIsRemembered(t *testing.T) {
	l := ready(t, 5)
	a, b, c, d, e := l.nodes[0], l.nodes[1], l.nodes[2], l.nodes[3], l.nodes[4]
	l.reportAs(b, "foreign", "foreign DKEK", dkek.KCV{9})
	l.filled(b, "wiped")
	l.reportAs(b, "wiped", "blank", dkek.KCV{})
	l.filled(b, "B")
	l.filled(c, "moved")
	l.filled(a, "moved")
	l.filled(c, "C")
	l.wantFormer()

	l.reportAs(b, "new", "blank", dkek.KCV{})
	l.must(l.alice, a, &fsm.MemberRemove{Node: c.id})
	l.filled(e, "E")
	l.self(a, l.recoverCommand(a, 2, e.id))
	l.wantFormer("B 1 ", "C 1 ", "E 1 ")
	var snapshot bytes.Buffer
	l.machine.Snapshot().WriteTo(&snapshot)
	if restored := fsm.New(); restored.Restore(&snapshot) != nil || restored.Digest() != l.machine.Digest() {
		t.Error("a state with former devices and no rules does not come back from its snapshot")
	}

	l.reportAs(d, "B", "locked", dkek.KCV{})
	l.wantFormer("B 1 ", "C 1 ", "E 1 ")
	l.filled(d, "B")
	l.wantFormer("C 1 ", "E 1 ")

	l.refused(fsm.NotAllowed, a, a, l.retire("C", false))
	l.refused(fsm.NotFound, l.alice, a, l.retire("B", false))
	l.refused(fsm.BadRequest, l.alice, a, &fsm.DeviceRetire{Serial: "C", Index: l.retire("C", false).Index})
	l.must(l.alice, a, l.retire("C", false))
	l.must(l.alice, a, l.retire("E", true))
	l.refused(fsm.WrongState, l.alice, a, l.retire("E", false))
	l.filled(b, "E")
	l.wantFormer("E 0 why")
	l.filled(b, "other")
	l.must(l.alice, a, l.retire("E", false))
	l.wantFormer("E 0 why")
}

func TestOneMemberPushesNoFormerDeviceOut(t *testing.T) {
	l := ready(t, 3)
	a, b, c := l.nodes[0], l.nodes[1], l.nodes[2]
	for i := range fsm.MaxFormerDevicesPerMember + 3 {
		l.filled(b, fmt.Sprint("made up ", i))
	}
	seen := l.retire("", false)
	l.filled(b, "one more")
	l.refused(fsm.Conflict, l.alice, a, seen)
	l.filled(c, "stolen")
	l.must(l.alice, a, &fsm.MemberRemove{Node: c.id})
	all := slices.Collect(l.machine.State().FormerDevices())
	if len(all) != fsm.MaxFormerDevicesPerMember+2 || all[0].Serial != "" || all[0].Open != 3 || all[len(all)-1].Serial != "stolen" {
		t.Fatalf("%d rows, from %+v to %+v", len(all), all[0], all[len(all)-1])
	}
	l.must(l.alice, a, l.retire("", false))
}
