package fsm_test

import (
	"math"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func reportOfSettings(p person, settings *fsm.MemberSettings) *fsm.MemberReport {
	return &fsm.MemberReport{Node: p.id, ReadsTo: fsm.CommandVersion, Settings: settings}
}

func TestMemberSettingsAreStoredFromVersion13(t *testing.T) {
	old, a := labAtVersion(t, 12)
	if old.apply(old.as(a, a, reportOfSettings(a, &fsm.MemberSettings{}))).Err == nil {
		t.Error("version 12 accepts settings")
	}
	l, a := labAtVersion(t, 13)
	for _, want := range []*fsm.MemberSettings{{TransitPort: 8200, RequiredSinks: []string{"file", "https"}}, {}} {
		l.self(a, reportOfSettings(a, want))
		l.self(a, reportOfSettings(a, nil))
		if m, _ := l.machine.State().Member(a.id); !want.Equal(m.ValidSettings()) {
			t.Errorf("got %+v, want %+v", m.Settings, want)
		}
	}
}

func TestMalformedMemberSettingsAreRefused(t *testing.T) {
	l, a := labAtVersion(t, 13)
	for _, bad := range []*fsm.MemberSettings{
		{BackupKeep: -1},
		{DrillEverySeconds: -1},
		{BackupEverySeconds: math.MaxInt64},
		{RequiredSinks: []string{"https://siem.example/secret"}},
		{BestEffortSinks: []string{"file", "file"}},
	} {
		l.refused(fsm.BadRequest, a, a, reportOfSettings(a, bad))
		if (&fsm.Member{Settings: bad}).ValidSettings() != nil {
			t.Errorf("%+v counts as valid", bad)
		}
	}
}

func TestTheSealSourceIsStoredFromVersion14(t *testing.T) {
	l, a := labAtVersion(t, 13)
	want := &fsm.MemberSettings{SealSource: "file"}
	if l.apply(l.as(a, a, reportOfSettings(a, want))).Err == nil {
		t.Error("version 13 accepts a seal source")
	}
	l.self(a, &fsm.VersionRaise{Version: 14})
	l.self(a, reportOfSettings(a, want))
	l.refused(fsm.BadRequest, a, a, reportOfSettings(a, &fsm.MemberSettings{SealSource: "file:/run/seal"}))
	if m, _ := l.machine.State().Member(a.id); !want.Equal(m.ValidSettings()) {
		t.Errorf("got %+v, want %+v", m.Settings, want)
	}
}

func TestLoopbackPortsAreStoredFromVersion15(t *testing.T) {
	l, a := labAtVersion(t, 14)
	want := &fsm.MemberSettings{TransitPort: 8200, LoopbackPorts: []uint16{8200}}
	if l.apply(l.as(a, a, reportOfSettings(a, want))).Err == nil {
		t.Error("version 14 accepts loopback ports")
	}
	l.self(a, &fsm.VersionRaise{Version: 15})
	l.self(a, reportOfSettings(a, want))
	l.refused(fsm.BadRequest, a, a, reportOfSettings(a, &fsm.MemberSettings{LoopbackPorts: []uint16{1, 2, 3, 4}}))
	if m, _ := l.machine.State().Member(a.id); !want.Equal(m.ValidSettings()) {
		t.Errorf("got %+v, want %+v", m.Settings, want)
	}
}
