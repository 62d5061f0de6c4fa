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
	if err := t.byOperator(); err != nil {
		return Value{}, err
	}
	if b.Reason == "" {
		return Value{}, refuse(BadRequest, "a reason is needed: say what happened to the device")
	}
	if err := t.addFormer(FormerDevice{Serial: b.Serial, KCV: b.KCV, Index: t.index, Time: t.now, Lost: b.Reason}); err != nil {
		return Value{}, err
	}
	t.audit("device lost", cmp.Or(b.Serial, "unlisted devices"), b.Reason, fact("serial", b.Serial).and("kcv", b.KCV.String()).and("reason", b.Reason))
	return Value{}, nil
}

// addFormer lists a device that is known from outside the state. It never makes a listed device look less dangerous.
func (t *txn) addFormer(d FormerDevice) *Error {
	for _, text := range []string{d.Serial, d.Kind, d.Name, d.Lost, d.Kept} {
		if err := checkText("device", text, MaxText); err != nil {
			return err
		}
	}
	if err := checkText("list of objects", d.OnlyCopies, MaxOnlyCopies); err != nil {
		return err
	}
	if t.version() < onlyCopiesSince { // the restored backup is from before the upgrade
		d.Kept, d.OnlyCopies = "", ""
	}
	if d.KCV == (dkek.KCV{}) {
		return refuse(BadRequest, "a former device needs the check value of its DKEK")
	}
	if _, listed := t.formerDevice(d.Serial); !listed && !t.roomForFormer(d.Node) {
		d = FormerDevice{KCV: d.KCV, Index: d.Index, Time: d.Time, Lost: d.Lost}
	}
	next := d
	next.Open = 0
	if known, ok := t.formerDevice(d.Serial); ok {
		next = *known
		next.Lost, next.Index, next.Time = cmp.Or(known.Lost, d.Lost), max(known.Index, d.Index), max(known.Time, d.Time)
		next.Kept, next.OnlyCopies = d.Kept, cmp.Or(d.OnlyCopies, known.OnlyCopies)
		if t.recency(d.KCV) > t.recency(known.KCV) {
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
	t.put(&next)
	return nil
}
