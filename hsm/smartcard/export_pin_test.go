package smartcard_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

func TestWhetherThePINTakesKeysOut(t *testing.T) {
	for name, c := range map[string]struct {
		clears, inUse, takesNoShare bool
		want                        enrol.Export
	}{
		"a card that keeps its DKEK": {want: enrol.ExportRefused},
		"a card that takes another":  {clears: true, want: enrol.ExportPossible},
		"a card that only clears it": {clears: true, takesNoShare: true, want: enrol.ExportNotTried},
		"a card with a key":          {clears: true, inUse: true, want: enrol.ExportNotTried},
	} {
		t.Run(name, func(t *testing.T) {
			card := newCardWith(t, applet.Quirks{ClearsDKEK: c.clears})
			device := ready(t, card, smartcard.Options{})
			before, err := device.DKEK(t.Context())
			must(t, err)
			if c.inUse {
				_, err := device.Generate(t.Context(), 7, hsm.AES128, hsm.Attributes{Label: "somebody's"})
				must(t, err)
			}
			card.before = func(command []byte) ([]byte, error) {
				if c.takesNoShare && command[1] == 0x52 && len(command) > hsm.ShareSize {
					return []byte{0x69, 0x85}, nil
				}
				return nil, nil
			}
			found, err := enrol.TryExport(t.Context(), hsm.RefuseDefaultPINs(device), hsm.ECDSAP256)
			if found != c.want || (err != nil) != c.takesNoShare {
				t.Fatalf("%q, %v", found, err)
			}
			after, _ := device.DKEK(t.Context())
			objects, err := device.List(t.Context())
			if must(t, err); (len(objects) > 0) != c.inUse || (after != before) != (c.clears && !c.inUse) {
				t.Errorf("%d objects are left, and the DKEK went from %v to %v", len(objects), before, after)
			}
		})
	}
}
