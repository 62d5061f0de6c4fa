package fsm_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

const oldVPN = `rsa-1024 "Old VPN"`

func (l *lab) keep(serial string) *fsm.DeviceKeep {
	return &fsm.DeviceKeep{Serial: serial, Index: l.retire(serial, false).Index, Reason: "in the safe"}
}

func reportOfCard(p person, onlyCopies string) *fsm.MemberReport {
	card := &fsm.Device{Kind: "smartcard-hsm", Serial: "card", State: "ready", KCV: labKCV, OnlyCopies: onlyCopies}
	return &fsm.MemberReport{Node: p.id, ReadsTo: fsm.CommandVersion, Device: card}
}

func TestAKeptDeviceStaysListed(t *testing.T) {
	l := ready(t, 3)
	a, b := l.nodes[0], l.nodes[1]
	want := func(open uint64, kept string) {
		t.Helper()
		rows := slices.Collect(l.machine.State().FormerDevices())
		if len(rows) != 1 || rows[0].Open != open || rows[0].Kept != kept || rows[0].OnlyCopies != oldVPN {
			t.Fatalf("%d rows, want one with Open %d and Kept %q: %+v", len(rows), open, kept, rows)
		}
	}
	l.refused(fsm.BadRequest, b, b, reportOfCard(b, "\x1b[2J"))
	l.refused(fsm.BadRequest, b, b, reportOfCard(b, strings.Repeat("x", fsm.MaxOnlyCopiesLen+1)))
	l.self(b, reportOfCard(b, oldVPN))
	l.refused(fsm.NotFound, l.alice, a, l.keep("card"))
	l.reportAs(b, "new", "blank", [8]byte{})
	want(1, "")

	first := l.keep("card")
	l.refused(fsm.NotAllowed, a, a, first)
	l.refused(fsm.BadRequest, l.alice, a, &fsm.DeviceKeep{Serial: "card", Index: first.Index})
	l.refused(fsm.BadRequest, l.alice, a, l.keep(""))
	l.must(l.alice, a, first)
	want(1, "in the safe")

	l.self(b, reportOfCard(b, oldVPN))
	l.must(l.alice, a, &fsm.MemberRemove{Node: b.id})
	want(1, "")
	l.refused(fsm.Conflict, l.alice, a, first)
	l.must(l.alice, a, l.keep("card"))
	l.must(l.alice, a, l.retire("card", true))
	want(0, "")
	l.refused(fsm.WrongState, l.alice, a, l.keep("card"))
}

// A restore adds the devices that a node knows to the backup's state, which may be from before the upgrade.
func TestOnlyCopiesRequireVersion13(t *testing.T) {
	known := fsm.FormerDevice{Serial: "card", KCV: labKCV, Open: 1, Kept: "in the safe", OnlyCopies: oldVPN}
	for _, version := range []uint64{12, 13} {
		l, a := labAtVersion(t, version)
		if err := l.apply(l.as(a, a, reportOfCard(a, oldVPN))).Err; (err == nil) != (version == 13) {
			t.Errorf("report at version %d: %v", version, err)
		}
		merged, _ := mustMerge(t, l.machine.State(), fsm.MergeOptions{Devices: []fsm.FormerDevice{known}})
		got := slices.Collect(merged.FormerDevices())[0]
		if got.Kept != known.Kept || got.OnlyCopies != known.OnlyCopies {
			t.Errorf("restored at version %d: %+v", version, got)
		}
	}
}
