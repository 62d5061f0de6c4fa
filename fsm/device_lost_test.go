package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) wantExposed(kcv dkek.KCV) {
	l.t.Helper()
	view := l.machine.State()
	if got := slices.Collect(view.FormerDevices())[0].Exposure(view); got != (fsm.Exposure{KCV: kcv, OpensKeys: true}) {
		l.t.Errorf("%+v, want the DKEK in force", got)
	}
}

func TestADeviceThatWasCalledWipedIsRecordedAsLost(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.filled(a, "card")
	l.filled(a, "next")
	l.must(l.bob, a, l.retire("card", false))
	lost := &fsm.DeviceLost{Serial: "card", KCV: labKCV, Reason: "stolen"}
	l.refused(fsm.NotAllowed, a, a, lost)
	l.refused(fsm.BadRequest, l.alice, a, &fsm.DeviceLost{Serial: "card", KCV: labKCV})
	l.refused(fsm.BadRequest, l.alice, a, &fsm.DeviceLost{Serial: "card", Reason: "stolen"})
	l.must(l.alice, a, lost)
	l.must(l.bob, a, &fsm.DeviceLost{Serial: "card", KCV: dkek.KCV{9}, Reason: "harmless"})
	l.refused(fsm.WrongState, l.bob, a, l.retire("card", false))
	l.wantFormer("card 0 stolen")
	l.wantExposed(labKCV)
}

func TestAReportTakesNoDKEKFromALostDevice(t *testing.T) {
	l := ready(t, 3)
	l.createKey("k")
	l.rekeyToDrop()
	proven, _ := l.machine.State().ProvenSharing()
	l.must(l.alice, l.nodes[0], &fsm.DeviceLost{Serial: "card", KCV: proven.KCV, Reason: "stolen"})
	l.filled(l.nodes[1], "card") // with the former DKEK
	l.filled(l.nodes[1], "next")
	l.wantExposed(proven.KCV)
}

func TestAnImportKeepsThatAVersionIsExposed(t *testing.T) {
	l := ready(t, 1)
	b := l.keyImport("k", 1)
	b.Older, b.Weak = true, "it can be guessed"
	l.must(l.alice, l.nodes[0], b)
	view := l.machine.State()
	key, _ := view.Key("k")
	if v, _ := view.Version(key.ID, 1); !view.IsOlder(v) || v.Weak != b.Weak {
		t.Errorf("older: %t, weak: %q", view.IsOlder(v), v.Weak)
	}
}

// A node applies its log again at each start, and so sees earlier states.
func TestKnownDevicesOutlastAnEarlierState(t *testing.T) {
	l := ready(t, 1)
	earlier := l.machine.State()
	l.filled(l.join("later"), "card")
	known := new(fsm.KnownDevices).UpdatedFrom(l.machine.State()).UpdatedFrom(earlier)
	if missing := known.MissingAfterRestore(earlier, nil); len(missing) != 1 || missing[0].Serial != "card" {
		t.Errorf("missing: %+v", missing)
	}
}

// The device is listed with a DKEK from before the former one, which has wrapped no live key.
func TestALossRaisesTheDKEKOfAListedDevice(t *testing.T) {
	l := ready(t, 3)
	l.createKey("k")
	l.rekeyToDrop()
	for _, step := range []struct{ said, want dkek.KCV }{
		{dkek.KCV{0xee}, dkek.KCV{0xee}}, {labKCV, labKCV}, {dkek.KCV{0xee}, labKCV}, {newKCV, newKCV}, {labKCV, newKCV},
	} {
		l.must(l.alice, l.nodes[0], &fsm.DeviceLost{Serial: "card", KCV: step.said, Reason: "stolen"})
		if got := slices.Collect(l.machine.State().FormerDevices())[0].KCV; got != step.want {
			t.Errorf("after a loss with %v it is listed with %v, want %v", step.said, got, step.want)
		}
	}
}

// An adopted version is recorded as first wrapped under the former DKEK, but may be older than that.
func TestADeviceFromBeforeTheFormerDKEKOpensAnAdoptedKey(t *testing.T) {
	l := ready(t, 3)
	a := l.nodes[0]
	l.self(a, l.recoverCommand(a, 2))
	l.createKey("k")
	l.rekeyToDrop()
	l.must(l.alice, a, &fsm.DeviceLost{Serial: "card", KCV: dkek.KCV{0xee}, Reason: "stolen"})
	opensKeys := func() bool {
		view := l.machine.State()
		return slices.Collect(view.FormerDevices())[0].Exposure(view).OpensKeys
	}
	if opensKeys() {
		t.Fatal("the device opens a key that was generated under a newer DKEK")
	}
	l.must(l.alice, a, &fsm.KeyImportAt{Import: *l.keyImport("adopted", 1), Adopted: true})
	if !opensKeys() {
		t.Error("the device does not open the adopted key")
	}
}

func TestARestoreRetainsTheCountOfUnlistedDevices(t *testing.T) {
	overflow := func(open uint64, lost string) fsm.FormerDevice {
		return fsm.FormerDevice{KCV: labKCV, Open: open, Lost: lost}
	}
	for name, devices := range map[string][]fsm.FormerDevice{
		"new row":      {overflow(5, "")},
		"lost":         {overflow(5, "stolen")},
		"higher count": {overflow(2, ""), overflow(5, "")},
		"lower count":  {overflow(5, ""), overflow(2, "stolen")},
	} {
		for _, version := range []uint64{12, 13} {
			l, _ := labAtVersion(t, version)
			merged := l.machine.State()
			for _, device := range devices {
				merged, _ = mustMerge(t, merged, fsm.MergeOptions{Devices: []fsm.FormerDevice{device}})
			}
			if got := slices.Collect(merged.FormerDevices())[0].Open; got != 5 {
				t.Errorf("%s at version %d: %d unresolved devices, want 5", name, version, got)
			}
		}
	}
}
