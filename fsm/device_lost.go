package fsm

import (
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// DeviceLost is an operator's word that somebody else may have a device, which the state need not list: it was in another
// cluster with the same DKEK, a restore has forgotten it, or it was wrongly retired as wiped. Since version 11.
type DeviceLost struct {
	Serial string   `cbor:"1,keyasint,omitempty"` // empty: one of the devices that are only counted
	KCV    dkek.KCV `cbor:"2,keyasint"`           // of the newest DKEK that it may have
	Reason string   `cbor:"3,keyasint"`
}

func (*DeviceLost) Kind() Kind { return KindDeviceLost }

func (b *DeviceLost) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a reason is needed: say what happened to the device")
	}
	if err := t.mergeFormerDevice(FormerDevice{Serial: b.Serial, KCV: b.KCV, Index: t.logIndex, Time: t.now, Lost: b.Reason}); err != nil {
		return Value{}, err
	}
	t.audit("device lost", cmp.Or(b.Serial, "unlisted devices"), b.Reason, newAttrs("serial", b.Serial).with("kcv", b.KCV.String()).with("reason", b.Reason))
	return Value{}, nil
}

// mergeFormerDevice lists a device that is known from outside the state. It never makes a listed device look less dangerous.
func (t *txn) mergeFormerDevice(d FormerDevice) *Error {
	for _, text := range []string{d.Serial, d.Kind, d.Name, d.Lost, d.Kept} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return err
		}
	}
	if err := validateText("list of objects", d.OnlyCopies, MaxOnlyCopiesLen); err != nil {
		return err
	}
	if t.clusterVersion() < onlyCopiesSince { // the restored backup is from before the upgrade
		d.Kept, d.OnlyCopies = "", ""
	}
	if d.KCV == (dkek.KCV{}) {
		return refuse(BadRequest, "a former device needs the check value of its DKEK")
	}
	if _, listed := t.formerDevice(d.Serial); !listed && !t.canListFormerDevice(d.Node) {
		d = FormerDevice{KCV: d.KCV, Index: d.Index, Time: d.Time, Lost: d.Lost}
	}
	next := d
	next.Open = 0
	if known, ok := t.formerDevice(d.Serial); ok {
		next = *known
		next.Lost, next.Index, next.Time = cmp.Or(known.Lost, d.Lost), max(known.Index, d.Index), max(known.Time, d.Time)
		next.Kept, next.OnlyCopies = d.Kept, cmp.Or(d.OnlyCopies, known.OnlyCopies)
		if t.dkekRank(d.KCV) > t.dkekRank(known.KCV) {
			next.KCV = d.KCV
		}
	}
	if d.Serial != "" {
		next.Open = 0
	}
	if d.Lost == "" {
		next.Open++
	}
	if next.Lost != "" {
		next.Kept = ""
	}
	t.putRow(&next)
	return nil
}
