package fsm_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestPermissionsNeedTheirKindAndVersion(t *testing.T) {
	for _, version := range []uint64{11, 12} {
		l := readyAt(t, version, 3)
		a := l.nodes[0]
		toOneNode := func(kind fsm.CeremonyKind) *fsm.CeremonyRequest {
			o := l.open(kind, a)
			l.addRecipients(o, a)
			return o
		}
		for name, row := range map[string]struct {
			open               *fsm.CeremonyRequest
			outage, collection bool
		}{
			"provision": {toOneNode(fsm.CeremonyProvision), true, false},
			"drill":     {toOneNode(fsm.CeremonyDrill), false, false},
			"deal":      {l.changedReshare(fresh), true, false},
			"reshare":   {l.changedReshare(func(*fsm.CeremonyRequest, *fsm.SharingRow) {}), false, false},
			"escrow":    {l.escrow(), false, true},
		} {
			check := func(outage, collection, valid bool) {
				o := *row.open
				o.AcceptOutage, o.AllowCollection = outage, collection
				if err := fsm.Validate(l.machine.State(), l.as(a, a, l.openCommand(&o, a))); (err == nil) != valid {
					t.Errorf("%s at version %d, outage %v, collection %v: %v", name, version, outage, collection, err)
				}
			}
			check(false, false, true)
			check(true, false, row.outage && version == 12)
			check(false, true, row.collection && version == 12)
		}
	}
}

func TestMarkersCountOnlyInFormat1(t *testing.T) {
	step := fsm.StepRef{Plan: strings.Repeat("a", 32), Number: 2}
	for format, counts := range map[int]bool{fsm.CeremonyRequestFormat: true, fsm.PlainReasonFormat: false} {
		with := func(reason string) *fsm.CeremonyRequest {
			return &fsm.CeremonyRequest{Format: format, Kind: fsm.CeremonyEscrow, Reason: reason}
		}
		planned := with("[plan " + step.Plan + " step 2] [device S is not lost]")
		for name, got := range map[string]bool{
			"outage":     with("[outage accepted]").AcceptsOutage(),
			"collection": planned.AllowsCollection(),
			"step":       planned.PlanStep() == step,
			"not lost":   slices.Contains(planned.NotLostSerials(), "S"),
		} {
			if got != counts {
				t.Errorf("format %d, %s: got %v", format, name, got)
			}
		}
	}
}

func TestAnUnsignedReshareOverridesNoLoss(t *testing.T) {
	req := readyAt(t, fsm.PlainReasonSince, 3).changedReshare(func(*fsm.CeremonyRequest, *fsm.SharingRow) {})
	req.Cites, req.Reason = &fsm.Cite{}, "[device S is not lost]"
	if got := req.NotLostSerials(); got != nil {
		t.Errorf("the marker yields %q", got)
	}
	req.Format, req.NotLost = fsm.PlainReasonFormat, []string{"S"}
	encoded, err := fsm.EncodeCeremonyRequest(req)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := fsm.ParseCeremonyRequest(encoded); err == nil || !strings.Contains(err.Error(), "NotLost") {
		t.Errorf("the field yields %v", err)
	}
}

func TestRequestFormatsNeedTheirVersion(t *testing.T) {
	type request = fsm.CeremonyRequest
	step, serials := fsm.StepRef{Plan: strings.Repeat("a", 64), Number: 1}, []string{"S"}
	for _, version := range []uint64{14, 15} {
		l := readyAt(t, version, 3)
		a := l.nodes[0]
		for name, row := range map[string]struct {
			fields     request
			at14, at15 bool
		}{
			"format 1":          {request{Format: 1}, true, true},
			"outage marker":     {request{Format: 1, Reason: "[outage accepted]"}, true, false},
			"not-lost marker":   {request{Format: 1, Reason: "[device S is not lost]"}, true, false},
			"step marker":       {request{Format: 1, Reason: "[plan " + step.Plan[:32] + " step 1]"}, true, false},
			"format 1, NotLost": {request{Format: 1, NotLost: serials}, false, false},
			"format 1, Step":    {request{Format: 1, Step: step}, false, false},
			"format 2":          {request{Format: 2, Reason: "[outage accepted]"}, false, true},
			"both fields":       {request{Format: 2, NotLost: serials, Step: step}, false, true},
			"empty serial":      {request{Format: 2, NotLost: []string{""}}, false, false},
			"control character": {request{Format: 2, NotLost: []string{"a\nb"}}, false, false},
			"too many serials":  {request{Format: 2, NotLost: slices.Repeat(serials, fsm.MaxNotLost+1)}, false, false},
			"short plan ID":     {request{Format: 2, Step: fsm.StepRef{Plan: "a", Number: 1}}, false, false},
			"no step number":    {request{Format: 2, Step: fsm.StepRef{Plan: step.Plan}}, false, false},
		} {
			o := l.open(fsm.CeremonyProvision, a)
			l.addRecipients(o, a)
			o.Format, o.Reason, o.NotLost, o.Step = row.fields.Format, row.fields.Reason, row.fields.NotLost,
				row.fields.Step
			err := fsm.Validate(l.machine.State(), l.as(a, a, l.openCommand(o, a)))
			if valid := map[uint64]bool{14: row.at14, 15: row.at15}[version]; (err == nil) != valid {
				t.Errorf("%s at version %d: %v", name, version, err)
			}
		}
	}
}
