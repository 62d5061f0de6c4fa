package marker_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/marker"
)

const id = "0123456789abcdef0123456789abcdef"

type meaning struct {
	step      int
	outage    bool
	requester string
}

var meanings = map[string]meaning{
	"":                                 {},
	"[plan " + id + " step 1]":         {step: 1},
	"[plan " + id + " step 20] yearly": {step: 20},
	"[plan " + id + " step 1] [outage accepted]": {step: 1},
	"[plan B] yearly escrow":                     {},
	"[plan " + id + " step 0]":                   {},
	"[plan " + id + " step 01]":                  {},
	"[plan " + id + " step +1]":                  {},
	"[plan " + id + " step 9999999999]":          {},
	"[plan " + id + " step 1":                    {},
	"[plan " + id + " step 1]x":                  {},
	"[plan " + id + " step 1]\n":                 {},
	"[plan " + id + "0 step 1]":                  {},
	"[plan " + id[1:] + " step 1]":               {},
	"[plan " + strings.ToUpper(id) + " step 1]":  {},
	"\n[plan " + id + " step 1]":                 {},

	"[outage accepted]":                          {outage: true},
	"[outage accepted], at night":                {outage: true},
	"[outage accepted] [plan " + id + " step 1]": {outage: true},
	"no [outage accepted]":                       {},
	"[Outage accepted]":                          {},

	"asked for by alice":         {requester: "alice"},
	"asked for by alice (a) (b)": {requester: "alice"},
	"asked for by alice (cut":    {requester: "alice"},
	"asked for by alice(a)":      {requester: "alice(a)"},
	"not asked for by alice":     {},
	"alice":                      {},
}

func TestOnlyExactMarkersCount(t *testing.T) {
	for text, want := range meanings {
		_, step, _ := marker.ParseStep(text)
		if got := (meaning{step, marker.HasOutage(text), marker.ParseRequester(text)}); got != want {
			t.Errorf("%q means %+v, want %+v", text, got, want)
		}
	}
}

func FuzzMarkers(f *testing.F) {
	for text := range meanings {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		plan, step, ok := marker.ParseStep(text)
		if ok != marker.HasStep(text) || ok && !strings.HasPrefix(text+" ", marker.WithStep(plan, step, "")+" ") {
			t.Errorf("%q is read as step %d of %q", text, step, plan)
		}
		reason := marker.WithStep(id+id, len(text)+1, text)
		if plan, step, _ := marker.ParseStep(reason); plan != id || step != len(text)+1 || marker.HasOutage(reason) {
			t.Errorf("%q is misread", reason)
		}
		if reason := "[outage accepted] " + text; !marker.HasOutage(reason) || marker.HasStep(reason) {
			t.Errorf("%q is misread", reason)
		}
		if purpose := marker.RequestedBy("alice") + marker.Remark(text); marker.ParseRequester(purpose) != "alice" {
			t.Errorf("%q is misread", purpose)
		}
	})
}
