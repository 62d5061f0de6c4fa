package fsm_test

import (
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
